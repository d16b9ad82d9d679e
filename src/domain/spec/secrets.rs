//! Recognizes settings that hold secrets, so that the history, status, HTTP and reports can redact
//! them.

/// Placeholder shown instead of a setting's value that may be a secret.
pub const REDACTED: &str = "(not shown)";

/// Substrings of setting names whose values are secrets and must be redacted.
const SECRET_PARTS: [&str; 8] =
    ["password", "passwd", "passphrase", "secret", "token", "apikey", "api_key", "access_key"];
/// Suffixes of setting names whose values are secrets and must be redacted.
const SECRET_ENDINGS: [&str; 2] = ["_key", ".key"];
/// Substrings of setting names whose values can contain a secret among other text.
const CONTAINER_PARTS: [&str; 2] = ["conninfo", "_command"];

/// Substrings of setting names whose values `apply` keeps out of the stored history. Never change
/// this list: controllers of all releases must compute the same state.
const STORED_HISTORY_PARTS: [&str; 6] =
    ["password", "passphrase", "secret", "token", "conninfo", "_command"];

/// Whether the whole value of the setting `name` is a secret. The path of a file is not.
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('-', "_");
    let is_path = name.ends_with("file");
    !is_path && (contains(&name, &SECRET_PARTS) || SECRET_ENDINGS.iter().any(|e| name.ends_with(e)))
}

/// Whether the value of the setting `name` is a secret or can contain one.
pub fn may_be_secret(name: &str) -> bool {
    is_secret_name(name) || (contains(name, &CONTAINER_PARTS) && !name.ends_with("_file"))
}

/// Returns the value of a setting, or a placeholder if it may be a secret.
pub fn redacted_value<'a>(name: &str, value: &'a str) -> &'a str {
    if may_be_secret(name) { REDACTED } else { value }
}

/// Returns a `pg_hba.conf` line without its authentication options, such as `ldapbindpasswd`. They
/// come last and have the form `name=value`.
pub fn without_auth_options(line: &str) -> String {
    let kept: Vec<&str> = line.split_whitespace().take_while(|f| !f.contains('=')).collect();
    kept.join(" ")
}

pub(super) fn is_hidden_in_stored_history(name: &str) -> bool {
    contains(name, &STORED_HISTORY_PARTS)
}

fn contains(name: &str, parts: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    parts.iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::SpecChange;

    #[test]
    fn secrets_are_redacted_on_display_and_stored_history_is_unchanged() {
        for name in ["ai.api_key", "S3.Access_Key", "ai.apikey", "app.signing_key", "app.key"] {
            let change = SpecChange::new(format!("parameters.{name}"), Some("one"), Some("two"));
            assert_eq!(change.for_history(), change, "{name}");
            let shown = change.for_history().redacted();
            assert_eq!([shown.old, shown.new].map(Option::unwrap), [REDACTED; 2], "{name}");
            assert!(is_secret_name(name), "{name}");
        }
        for part in STORED_HISTORY_PARTS {
            assert!(may_be_secret(&format!("x{part}")), "{part}");
        }
        for name in ["work_mem", "ssl_key_file", "krb_server_keyfile", "password_file", "key"] {
            assert_eq!(redacted_value(name, "value"), "value", "{name}");
        }
    }
}
