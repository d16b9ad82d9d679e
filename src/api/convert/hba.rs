//! The `pg_hba.conf` rules that proxies enforce. Every viewer can read them, so they carry no
//! secrets.

use std::net::IpAddr;

use quorate_domain::spec::hba;
use quorate_pb::v1;

/// The `pg_hba.conf` rule for TCP connections that members write if the operator has given none.
const DEFAULT_RULE: &str = "host all all all scram-sha-256";
/// The only `pg_hba.conf` authentication options that the API exposes. Others, such as
/// `ldapbindpasswd` and `ldapurl`, can hold a password. `1` is PostgreSQL 13's `verify-ca`.
const SAFE_OPTIONS: [&str; 3] = ["clientcert=1", "clientcert=verify-ca", "clientcert=verify-full"];

/// Returns the operator's `pg_hba.conf` rules for TCP connections; `None` if one is malformed,
/// because members do not apply them then.
pub(super) fn host_rules(lines: &[String]) -> Option<v1::HostRules> {
    if lines.is_empty() {
        return Some(v1::HostRules { lines: vec![DEFAULT_RULE.to_owned()] });
    }
    if lines.iter().any(|line| hba::check_hba_line(line).is_some()) {
        return None;
    }
    Some(v1::HostRules { lines: lines.iter().filter_map(|line| redact(line)).collect() })
}

/// Returns a well-formed `pg_hba.conf` rule without its comment and the options that can hold
/// secrets; `None` for a `local` rule.
fn redact(line: &str) -> Option<String> {
    let fields = hba::split_fields(line)?;
    if fields.first()? == "local" {
        return None;
    }
    let has_mask_field = fields.get(3)?.parse::<IpAddr>().is_ok();
    let (rule, options) = fields.split_at_checked(5 + usize::from(has_mask_field))?;
    let options = options.iter().flat_map(|field| split_options(field));
    let safe = options.filter(|option| SAFE_OPTIONS.contains(&option.as_str()));
    Some(rule.iter().cloned().chain(safe).collect::<Vec<_>>().join(" "))
}

/// Splits a `pg_hba.conf` field at commas outside quotes, and removes the quotes.
fn split_options(field: &str) -> Vec<String> {
    let mut quoted = false;
    let options = field.split(|c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    });
    options.map(|option| option.replace('"', "")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(lines: &[&str]) -> Option<Vec<String>> {
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        host_rules(&lines).map(|rules| rules.lines)
    }

    #[test]
    fn only_clientcert_survives_among_options_and_comments() {
        for (line, expected) in [
            ("host a, b \"x y\" 10.0.0.0/8 md5 # secret", "host a,b \"x y\" 10.0.0.0/8 md5"),
            ("hostssl all all all md5 clientcert=1", "hostssl all all all md5 clientcert=1"),
            ("host all all all ldap ldapbindpasswd=secret", "host all all all ldap"),
            (
                "hostssl all all 10.0.0.0 255.0.0.0 radius radiussecrets=secret,clientcert=verify-ca",
                "hostssl all all 10.0.0.0 255.0.0.0 radius clientcert=verify-ca",
            ),
            (
                "hostssl all all ::/0 cert map=m clientcert=\"verify-full\"",
                "hostssl all all ::/0 cert clientcert=verify-full",
            ),
            (
                "host all all all ldap ldapbindpasswd=\"a=b,clientcert=verify-ca,c=d\"",
                "host all all all ldap",
            ),
        ] {
            assert_eq!(rules(&[line]), Some(vec![expected.to_owned()]), "{line}");
        }
    }

    #[test]
    fn the_default_applies_only_without_any_rule() {
        assert_eq!(rules(&[]), Some(vec![DEFAULT_RULE.to_owned()]));
        assert!(
            include_str!("../../postgres/data_dir/adopt.rs")
                .contains(&format!("{DEFAULT_RULE:?}]"))
        );
        assert_eq!(rules(&["local all all peer"]), Some(Vec::new()));
        assert_eq!(rules(&["host all all ldapbindpasswd=secret"]), None);
    }
}
