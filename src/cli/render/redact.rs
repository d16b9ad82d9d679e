//! Redacts values that may contain secrets from the output.

use quorate_domain::spec::{may_be_secret, without_auth_options};
use serde_json::Value;

/// Placeholder for a redacted value that `--secrets` would show.
pub(crate) const HIDDEN: &str = "(not shown; see --secrets)";

/// Replaces with `hidden` the values of settings whose names suggest a secret, and the options of
/// HBA lines.
pub(crate) fn mask(value: &mut Value, hidden: &str) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| mask(value, hidden)),
        Value::Object(fields) => {
            let mut named = ["key", "name"].iter().filter_map(|k| fields.get(*k)?.as_str());
            let has_secret_name = named.any(may_be_secret);
            for (key, value) in fields {
                let is_secret_value = has_secret_name && !matches!(key.as_str(), "key" | "name");
                match value {
                    Value::String(text) if may_be_secret(key) || is_secret_value => {
                        hidden.clone_into(text)
                    }
                    Value::Array(lines) if key == "hba" => {
                        lines.iter_mut().for_each(|line| mask_line(line, hidden));
                    }
                    other => mask(other, hidden),
                }
            }
        }
        _ => {}
    }
}

fn mask_line(line: &mut Value, hidden: &str) {
    let Value::String(text) = line else { return };
    if text.contains('=') {
        *text = format!("{} {hidden}", without_auth_options(text));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn possible_secrets_are_redacted_at_any_depth() {
        let mut value = json!({
            "parameters": {"work_mem": "4MB", "archive_command": "s3 --key hunter2"},
            "hba": ["host all all 10.0.0.0/8 ldap ldapbindpasswd=hunter2", "local all all peer"],
            "roles": [{"name": "token_reader", "password_file": "/etc/app"}],
            "pending": [{"name": "primary_conninfo", "wanted": "password=hunter2", "first": ""}],
        });
        mask(&mut value, HIDDEN);
        let text = value.to_string();
        assert!(!text.contains("hunter2"), "{text}");
        for kept in ["4MB", "local all all peer", "10.0.0.0/8 ldap", "primary_conninfo"] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }
}
