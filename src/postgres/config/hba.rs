//! Renders `pg_hba.conf` and `pg_ident.conf` (PostgreSQL manual, sections 21.1, 21.2).
//!
//! Generates the rules that Quorate needs and validates the form of the operator's. The first
//! matching rule wins, so ours come first. The file does not depend on the member's role, because
//! libpq stops trying other hosts once one rejects it here.

use std::collections::BTreeSet;

use quorate_domain::spec::hba::{self, COLLATION_MISMATCH_DATABASE};

use crate::auth::credentials::{REPLICATION_USER, REWIND_USER};
use crate::auth::login_fallback::{AGENT_IDENT_MAP, AGENT_ROLE};
use crate::config::conf::HEADER;
use crate::data_dir::adopt::DEFAULT_RULES;
use crate::data_dir::adopt::passwordless_rules::{Rule, is_keyword};

/// The `pg_ident.conf` map of the OS users that log in as the superuser without a password.
const SUPERUSER_IDENT_MAP: &str = "quorate_superuser";
/// A database name for which the superuser needs its password even with peer authentication, so
/// that the password can be tested. No such database has to exist.
pub const PASSWORD_TEST_DATABASE: &str = "quorate_password_test";

const MEMBER_ROLES: [&str; 2] = [REPLICATION_USER, REWIND_USER];

/// Error for an invalid `pg_hba.conf` rule, `pg_ident.conf` line or member address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {why}")]
pub struct Error {
    /// Identifies the invalid `pg_hba.conf` rule, `pg_ident.conf` line or member address. A rule's
    /// text is not shown, because its options can contain a password.
    pub what: String,
    /// Why the entry is invalid, phrased as a clause of the error message.
    pub why: &'static str,
}

/// Inputs for rendering `pg_hba.conf` and `pg_ident.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HbaConfig {
    /// The OS user that we run as, and the only one allowed to log in as [`AGENT_ROLE`].
    pub agent_os_user: String,
    /// The superuser with a password. It connects through the Unix socket.
    pub superuser: String,
    /// The OS users that log in as the superuser by peer authentication. If there are any, nobody
    /// else can log in as the superuser through a Unix socket.
    pub superuser_peers: Vec<String>,
    /// The PostgreSQL user that walreceivers and base backups connect as.
    pub replication: String,
    /// The user of `pg_rewind`.
    pub rewind: String,
    /// Addresses of the members (`10.0.0.1/32`, a host name, or `all`). Empty means `all`.
    pub peers: Vec<String>,
    /// Whether members must use TLS among themselves.
    pub peers_tls: bool,
    /// Whether standbys synchronize logical slots from the primary, which needs a database login.
    pub slot_sync: bool,
    pub admits: Admission,
    /// The operator's `pg_hba.conf` rules, one per entry. If empty, all users may connect with a
    /// password.
    pub operator: Vec<String>,
    /// The operator's lines for `pg_ident.conf`.
    pub ident: Vec<String>,
}

/// The users to whom the operator's rules apply. The others are rejected, because their queries could
/// return wrong rows or corrupt an index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Admission {
    #[default]
    All,
    /// `hactl` needs this login to compare the member with its source.
    Superuser,
    Nobody,
    /// Like `Nobody`, and without the rewind user's local rule, whose absence shows that the file is
    /// loaded. The superuser keeps its local rule only if the agent depends on it.
    Agent {
        needs_superuser: bool,
    },
}

fn check_peer(peer: &str) -> Result<(), Error> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | ':' | '/' | '-' | '_');
    let has_valid_mask = !peer.contains('/') || peer.parse::<quorate_config::Network>().is_ok();
    if !peer.is_empty() && peer.chars().all(plain) && has_valid_mask {
        return Ok(());
    }
    Err(Error { what: format!("{peer:?}"), why: "is not a valid member address" })
}

/// Renders `pg_hba.conf`.
pub fn render(rules: &HbaConfig) -> Result<String, Error> {
    let kind = if rules.peers_tls { "hostssl" } else { "host" };
    let all = [String::from("all")];
    let peers = if rules.peers.is_empty() { &all[..] } else { &rules.peers };
    let mut text = HEADER.to_owned();
    // Use peer authentication, so that no password change through SQL can lock us out.
    text.push_str(&format!("{}\n", agent_rule()));
    match rules.superuser_peers.is_empty() {
        _ if rules.admits == (Admission::Agent { needs_superuser: false }) => {}
        true => text.push_str(&format!("local all \"{}\" scram-sha-256\n", rules.superuser)),
        false => text.push_str(&(superuser_peer_rules(&rules.superuser).join("\n") + "\n")),
    }
    // `all` does not match replication. See `super::feedback`.
    text.push_str(&format!("local replication \"{}\" scram-sha-256\n", rules.replication));
    // Used to test locally whether other members could log in.
    if !matches!(rules.admits, Admission::Agent { .. }) {
        text.push_str(&format!("local postgres \"{}\" scram-sha-256\n", rules.rewind));
    }
    for peer in peers {
        check_peer(peer)?;
        // A bare address needs its mask.
        let peer = match peer.parse::<std::net::IpAddr>() {
            Ok(std::net::IpAddr::V4(_)) => format!("{peer}/32"),
            Ok(std::net::IpAddr::V6(_)) => format!("{peer}/128"),
            Err(_) => peer.clone(),
        };
        let (replication, rewind) = (&rules.replication, &rules.rewind);
        text.push_str(&format!("{kind} replication \"{replication}\" {peer} scram-sha-256\n"));
        text.push_str(&format!("{kind} postgres \"{rewind}\" {peer} scram-sha-256\n"));
        if rules.slot_sync {
            text.push_str(&format!("{kind} postgres \"{replication}\" {peer} scram-sha-256\n"));
        }
    }
    // That role is a superuser, and one of the operator's rules may trust all users.
    text.push_str(&(agent_rejections().join("\n") + "\n"));
    let defaults = DEFAULT_RULES.map(str::to_owned);
    let operator = if rules.operator.is_empty() { &defaults[..] } else { &rules.operator };
    if rules.admits == Admission::Superuser {
        text.extend(operator.iter().filter_map(|rule| for_superuser(rule, &rules.superuser)));
    }
    if rules.admits != Admission::All {
        text.push_str(&(reject_rules().join("\n") + "\n"));
    }
    for (i, rule) in operator.iter().enumerate() {
        if let Some((why, _)) = hba::check_hba_line(rule) {
            return Err(Error { what: format!("pg_hba.conf rule {}", i + 1), why });
        }
    }
    text.push_str(&with_password_rules([&rules.replication, &rules.rewind], operator));
    Ok(text)
}

/// Renders the operator's rules alone, so that they admit no internal role that a member would not.
pub fn render_operator_rules(operator: &[String]) -> String {
    format!("{}\n{}", agent_rejections().join("\n"), with_password_rules(MEMBER_ROLES, operator))
}

fn with_password_rules(own: [&str; 2], operator: &[String]) -> String {
    let roles = password_roles(own, operator.iter().map(String::as_str));
    let lines = |rule: &String| require_password(rule, &roles).unwrap_or_default() + rule + "\n";
    operator.iter().map(lines).collect()
}

fn superuser_peer_rules(superuser: &str) -> [String; 2] {
    [
        format!("local {PASSWORD_TEST_DATABASE} \"{superuser}\" scram-sha-256"),
        format!("local all \"{superuser}\" peer map={SUPERUSER_IDENT_MAP}"),
    ]
}

/// Returns the rules that reject all clients, marked so that proxies skip them.
fn reject_rules() -> [String; 2] {
    [
        format!("local all,{COLLATION_MISMATCH_DATABASE} all reject"),
        format!("host all,{COLLATION_MISMATCH_DATABASE} all all reject"),
    ]
}

/// Narrows a rule to the superuser, if it applies to that role by its name or as one of `all`. Keeps
/// the rules for another site's agents.
fn for_superuser(line: &str, superuser: &str) -> Option<String> {
    let rule = Rule::parse(line)?;
    let names = |user: &hba::Token| user.text == superuser.as_bytes() || is_keyword(user, "all");
    let may_match = |user: &hba::Token| matches!(user.text.first(), Some(b'+' | b'/'));
    let is_site = |user: &hba::Token| user.text.starts_with(hba::SITE_ROLE_PREFIX.as_bytes());
    if rule.users.iter().any(names) {
        Some(rule.rewrite(Some(&format!("\"{superuser}\"")), None))
    } else if rule.users.iter().any(may_match) {
        // If the superuser is in the group, a later rule must not admit it on easier terms.
        Some(rule.rewrite(None, Some("reject")))
    } else {
        rule.users.iter().all(is_site).then(|| rule.rewrite(None, None))
    }
}

/// Returns the user field for the internal roles that have a password, including those of other
/// sites' agents that the operator's rules name.
fn password_roles<'a>(own: [&str; 2], operator: impl Iterator<Item = &'a str>) -> String {
    let users = operator.filter_map(|rule| hba::tokenize(rule.as_bytes()).into_iter().nth(2));
    let is_plain = |name: &String| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let names: BTreeSet<_> = users
        .flatten()
        .filter_map(|user| String::from_utf8(user.text).ok())
        .filter(|name| name.starts_with(hba::SITE_ROLE_PREFIX) && is_plain(name))
        .chain(own.map(str::to_owned))
        .map(|name| format!("\"{name}\""))
        .collect();
    Vec::from_iter(names).join(",")
}

/// Returns the rules that reject all internal roles, for a server that is in no cluster. `content` is
/// its `pg_hba.conf`.
pub(crate) fn internal_role_rejections(content: &str) -> [String; 2] {
    let (start, roles) = (rejection_start(), password_roles(MEMBER_ROLES, content.lines()));
    [format!("local {start}{roles} reject"), format!("host {start}{roles} all reject")]
}

/// Checks whether a rule is one of the [`internal_role_rejections`].
pub(crate) fn is_internal_role_rejection(line: &str) -> bool {
    line.split_once(' ').is_some_and(|(_, rest)| rest.starts_with(&rejection_start()))
}

fn rejection_start() -> String {
    format!("all,replication,{COLLATION_MISMATCH_DATABASE} \"{AGENT_ROLE}\",")
}

/// Returns a rule that asks `roles` for their password wherever `rule` might admit them without one.
/// They can read all data or acknowledge commits. They are not rejected, because other sites and the
/// operator's tools log in with them under the operator's rules.
fn require_password(line: &str, roles: &str) -> Option<String> {
    let rule = Rule::parse(line).filter(Rule::may_admit_internal_role)?;
    let mut method = "scram-sha-256".to_owned();
    // PostgreSQL rejects `map` for this method.
    for option in rule.options.iter().filter(|option| option.starts_with(b"client")) {
        method = format!("{method} {}", String::from_utf8_lossy(option));
    }
    Some(rule.rewrite(Some(roles), Some(&method)))
}

fn agent_rule() -> String {
    format!("local all \"{AGENT_ROLE}\" peer map={AGENT_IDENT_MAP}")
}

fn agent_rejections() -> [String; 2] {
    [
        format!("local replication \"{AGENT_ROLE}\" reject"),
        format!("host all,replication \"{AGENT_ROLE}\" all reject"),
    ]
}

/// Returns the `pg_ident.conf` line for our OS user. PostgreSQL takes a quoted name literally
/// unless it starts with a slash, which no user name does.
fn agent_map(user: &str) -> String {
    format!("\"{AGENT_IDENT_MAP}\" \"{}\" \"{AGENT_ROLE}\"", user.replace('"', "\"\""))
}

/// Checks whether a `pg_ident.conf` line is a mapping that [`render_ident`] generates.
pub fn is_generated_map(line: &str) -> bool {
    hba::split_fields(line).is_some_and(|f| f.len() == 3)
        && (line.trim().ends_with(&format!(" \"{AGENT_ROLE}\""))
            || line.trim().starts_with(&format!("\"{SUPERUSER_IDENT_MAP}\" ")))
}

/// Checks whether a rule is one that [`render`] generates for these users, rather than the
/// operator's.
pub fn is_generated_rule(line: &str, superuser: &str, replication: &str, rewind: &str) -> bool {
    if line.trim() == agent_rule()
        || agent_rejections().iter().any(|rule| rule == line.trim())
        || line.contains(&format!(",{COLLATION_MISMATCH_DATABASE} "))
        || superuser_peer_rules(superuser).iter().any(|rule| rule == line.trim())
    {
        return true;
    }
    let Some(rest) = line.trim().strip_suffix(" scram-sha-256") else { return false };
    let local = [
        format!("local all \"{superuser}\""),
        format!("local replication \"{replication}\""),
        format!("local postgres \"{rewind}\""),
    ];
    let Some((kind, host)) = rest.split_once(' ') else { return false };
    let peers = [
        format!("replication \"{replication}\" "),
        format!("postgres \"{rewind}\" "),
        format!("postgres \"{replication}\" "),
    ];
    local.iter().any(|l| l == rest)
        || (["host", "hostssl"].contains(&kind) && peers.iter().any(|p| host.starts_with(p)))
}

/// Renders `pg_ident.conf`.
pub fn render_ident(rules: &HbaConfig) -> Result<String, Error> {
    let mut text = format!("{HEADER}{}\n", agent_map(&rules.agent_os_user));
    for user in &rules.superuser_peers {
        let (user, superuser) = (user.replace('"', "\"\""), &rules.superuser);
        text.push_str(&format!("\"{SUPERUSER_IDENT_MAP}\" \"{user}\" \"{superuser}\"\n"));
    }
    for (i, line) in rules.ident.iter().enumerate() {
        let complete = hba::split_fields(line).is_some_and(|f| f.len() == 3);
        if line.contains(|c: char| c.is_control() && c != '\t') || line.ends_with('\\') || !complete
        {
            let why = "must consist of a map name, a system user and a database user";
            return Err(Error { what: format!("pg_ident.conf line {}", i + 1), why });
        }
        text.push_str(line);
        text.push('\n');
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rules(operator: &[&str]) -> HbaConfig {
        HbaConfig {
            agent_os_user: "root".into(),
            superuser_peers: Vec::new(),
            superuser: "admin".into(),
            replication: "replicator".into(),
            rewind: "rewinder".into(),
            peers: vec!["10.0.0.1".into(), "fd00::1".into(), "db3.example".into()],
            peers_tls: false,
            slot_sync: false,
            admits: Default::default(),
            operator: operator.iter().map(|s| (*s).to_owned()).collect(),
            ident: vec!["m root postgres".into()],
        }
    }

    #[test]
    fn narrowed_rules_admit_only_the_superuser_on_its_own_terms() {
        for (rule, expected) in [
            ("hostssl a, b all all cert map=m", Some("hostssl a,b,* \"admin\" all cert map=m\n")),
            ("local all app,admin reject", Some("local all,* \"admin\" reject\n")),
            (
                "host all +staff ::1 ffff:: ldap ldapserver=a",
                Some("host all,* +staff ::1 ffff:: reject\n"),
            ),
            ("host all quorate_site_a all md5", Some("host all,* quorate_site_a all md5\n")),
            ("host all app,\"all\" all trust", None),
        ] {
            let expected = expected.map(|rule| rule.replace('*', COLLATION_MISMATCH_DATABASE));
            assert_eq!(for_superuser(rule, "admin"), expected);
        }
    }

    #[test]
    fn internal_roles_need_a_password_where_all_users_need_none() {
        let operator = [
            "hostssl all all ::1 ffff:: ident map=m clientcert=verify-ca",
            "host all app all trust",
            "hostssl all all all cert",
            "host replication \"quorate_site_a\" 10.2.0.1/32 scram-sha-256",
        ];
        let text = render(&rules(&operator)).unwrap();
        let added = format!(
            "hostssl all,{COLLATION_MISMATCH_DATABASE} \
             \"quorate_site_a\",\"replicator\",\"rewinder\" ::1 ffff:: scram-sha-256 clientcert=verify-ca"
        );
        assert!(text.ends_with(&format!("{added}\n{}\n", operator.join("\n"))), "{text}");
        assert!(is_generated_rule(&added, "admin", "replicator", "rewinder"));
    }

    #[test]
    fn a_password_rule_keeps_exactly_the_certificate_options() {
        for options in [
            "clientcert=verify-ca,map=m",
            "map=m, clientcert=verify-ca",
            "\"clientcert=verify-ca\"",
        ] {
            let rule = require_password(&format!("hostssl all all all ident {options}"), "r");
            assert!(
                rule.unwrap().ends_with(" r all scram-sha-256 clientcert=verify-ca\n"),
                "{options}"
            );
        }
    }

    #[test]
    fn an_expression_for_other_users_admits_no_internal_role() {
        assert_eq!(require_password("host all /^app_ all trust", "r"), None);
        assert!(require_password("host all /^app_,/^quo all trust", "r").is_some());
    }

    #[test]
    fn generated_rules_come_first() {
        let text = render(&rules(&["host all all 10.0.0.0/8 md5"])).unwrap();
        let lines: Vec<_> = text.lines().skip(1).collect();
        assert_eq!(lines[0], "local all \"quorate_agent\" peer map=quorate");
        assert_eq!(lines[1], "local all \"admin\" scram-sha-256");
        assert_eq!(lines[2], "local replication \"replicator\" scram-sha-256");
        assert_eq!(lines[3], "local postgres \"rewinder\" scram-sha-256");
        assert_eq!(lines[4], "host replication \"replicator\" 10.0.0.1/32 scram-sha-256");
        assert_eq!(lines[7], "host postgres \"rewinder\" fd00::1/128 scram-sha-256");
        assert_eq!(lines[8], "host replication \"replicator\" db3.example scram-sha-256");
        assert_eq!(lines[10], "local replication \"quorate_agent\" reject");
        assert_eq!(lines[11], "host all,replication \"quorate_agent\" all reject");
        assert_eq!(lines[12..], ["host all all 10.0.0.0/8 md5"]);
        let theirs =
            lines.iter().filter(|l| !is_generated_rule(l, "admin", "replicator", "rewinder"));
        assert_eq!(theirs.collect::<Vec<_>>(), [&lines[12]]);
        let syncs = HbaConfig { slot_sync: true, ..rules(&["host all all 10.0.0.0/8 md5"]) };
        let text = render(&syncs).unwrap();
        assert!(text.contains("host postgres \"replicator\" 10.0.0.1/32 scram-sha-256"), "{text}");
        assert!(render(&rules(&[])).unwrap().ends_with("host all all all scram-sha-256\n"));
        let ident = render_ident(&rules(&[])).unwrap();
        let lines: Vec<_> = ident.lines().skip(1).collect();
        assert_eq!(lines, ["\"quorate\" \"root\" \"quorate_agent\"", "m root postgres"]);
        assert_eq!(lines.iter().filter(|l| is_generated_map(l)).count(), 1);
    }

    #[test]
    fn peer_authentication_replaces_the_superusers_password_rule() {
        let rules = HbaConfig {
            superuser_peers: vec!["pg".into()],
            admits: Admission::Superuser,
            ..rules(&["local all all md5"])
        };
        let text = render(&rules).unwrap();
        let lines: Vec<_> = text.lines().skip(1).collect();
        assert_eq!(lines[1], "local quorate_password_test \"admin\" scram-sha-256");
        assert_eq!(lines[2], "local all \"admin\" peer map=quorate_superuser");
        let theirs =
            lines.iter().filter(|l| !is_generated_rule(l, "admin", "replicator", "rewinder"));
        assert_eq!(theirs.collect::<Vec<_>>(), [&"local all all md5"]);
        let ident = render_ident(&rules).unwrap();
        assert!(ident.contains("\"quorate_superuser\" \"pg\" \"admin\"\n"), "{ident}");
        let theirs = ident.lines().skip(1).filter(|line| !is_generated_map(line));
        assert_eq!(theirs.collect::<Vec<_>>(), ["m root postgres"]);
    }

    #[test]
    fn superuser_is_rejected_unless_the_agent_needs_it() {
        for needs_superuser in [false, true] {
            let admits = Admission::Agent { needs_superuser };
            let text = render(&HbaConfig { admits, ..rules(&["local all all trust"]) }).unwrap();
            let (admitted, _) = text.split_once(&reject_rules()[0]).unwrap();
            assert_eq!(admitted.contains("\"admin\""), needs_superuser, "{text}");
            assert!(!admitted.contains("trust") && !admitted.contains("local postgres"), "{text}");
        }
    }

    #[test]
    fn invalid_rules_are_rejected() {
        assert!(render(&rules(&["host \"my db\" +g,x 10.0.0.0 255.0.0.0 md5 # note"])).is_ok());
        let refused = render(&rules(&["local all all peer", "host all all all ldap secret"]));
        let message = refused.unwrap_err().to_string();
        assert!(message.starts_with("pg_hba.conf rule 2 has "), "{message}");
        assert!(!message.contains("secret"), "{message}");
        for bad in ["m root", "m root \"postgres", "m root postgres\\"] {
            let rules = HbaConfig { ident: vec![bad.into()], ..rules(&[]) };
            assert!(render_ident(&rules).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn rules_cannot_inject_lines(line in "(?s).*") {
            if let Ok(text) = render(&rules(&[&line])) {
                let added = require_password(&line, "role").iter().count();
                prop_assert_eq!(text.lines().count(), 14 + added);
            }
        }
    }
}
