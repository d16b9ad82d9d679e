//! Decides where a `pg_hba.conf` rule may stand among those of another configuration. The first
//! matching rule wins, so an added rule can disable those that follow it.

use super::hba::{SITE_ROLE_PREFIX, split_fields};

/// The servers' own subnets: the default of `hactl init --clients`.
pub const DEFAULT_NETWORK: &str = "samenet";
const PASSWORD_METHODS: [&str; 3] = ["password", "md5", "scram-sha-256"];

/// Returns the rule that `--clients` adds.
pub fn client_rule(network: &str) -> String {
    format!("host all all {network} scram-sha-256")
}

/// Returns the connection type, the address (empty for `local`) and the method of a valid
/// `pg_hba.conf` rule.
pub fn rule_parts(rule: &str) -> [String; 3] {
    let fields = fields(rule);
    let field = |at: usize| fields.get(at).cloned().unwrap_or_default();
    if field(0) == "local" {
        return [field(0), String::new(), field(3)];
    }
    let has_mask = field(3).parse::<core::net::IpAddr>().is_ok();
    [field(0), field(3), field(4 + usize::from(has_mask))]
}

pub(crate) fn fields(line: &str) -> Vec<String> {
    split_fields(line).unwrap_or_default()
}

/// Checks whether `first` may admit clients of whom `second` demands more. Databases, users and
/// addresses are assumed to overlap, because groups and host names can make them.
pub(crate) fn may_weaken(first: &str, second: &str) -> bool {
    let ([kind, _, method], [old_kind, _, old_method]) = (rule_parts(first), rule_parts(second));
    let keeps_transport = kind == old_kind || old_kind == "host";
    let has_options = fields(second).last() != Some(&old_method);
    let keeps_method = old_method == "trust"
        || PASSWORD_METHODS.contains(&&*old_method)
            && (method == old_method || method == "scram-sha-256");
    let can_overlap = (kind == "local") == (old_kind == "local");
    can_overlap && method != "reject" && (!keeps_transport || !keeps_method || has_options)
}

/// Returns the address and the method of a rule for all databases, users and kinds of TCP connection.
fn network_rule(rule: &str) -> Option<(String, String)> {
    let [_, address, method] = rule_parts(rule);
    fields(rule).iter().take(3).eq(["host", "all", "all"]).then_some((address, method))
}

/// Keeps the rules that only new nodes have from weakening the `stored` ones, if they have the form that
/// `hactl init` writes. Nobody chose their place. Returns a note for each that it drops or changes.
pub(super) fn subordinate_network_rules(
    merged: &mut Vec<String>,
    stored: &[String],
) -> Vec<String> {
    let is_one_host = |at: &str| {
        ["127.", "::1", "localhost", "samehost"].iter().any(|own| at.starts_with(own))
            || at.ends_with(if at.contains(':') { "/128" } else { "/32" })
    };
    let admits_a_network = stored.is_empty()
        || stored.iter().filter_map(|rule| network_rule(rule)).any(|(address, method)| {
            !is_one_host(&address) && (method == "trust" || PASSWORD_METHODS.contains(&&*method))
        });
    // At the end of the file, such rules only spell out the default.
    let rejects_all = |rule: &str| {
        network_rule(rule)
            .is_some_and(|(at, method)| method == "reject" && (at == "all" || at.ends_with("/0")))
    };
    let effective =
        &stored[..stored.iter().rposition(|rule| !rejects_all(rule)).map_or(0, |at| at + 1)];
    let is_added = |rule: &&String| {
        network_rule(rule).is_some_and(|(_, method)| method == "scram-sha-256")
            && !stored.contains(rule)
    };
    // A client without TLS would skip such a rule. The database `all` excludes replication.
    let is_for_tls_clients = |rule: &String| match &fields(rule)[..] {
        [kind, database, user, ..] => {
            kind == "hostssl" && database != "replication" && !user.contains(SITE_ROLE_PREFIX)
        }
        _ => false,
    };
    let requires_tls = !admits_a_network && stored.iter().any(is_for_tls_clients);
    let mut notes = Vec::new();
    for rule in merged.iter().filter(is_added).cloned().collect::<Vec<_>>() {
        let Some(at) = merged.iter().position(|own| *own == rule) else { continue };
        let is_stricter = |other: &String| may_weaken(&rule, other) && effective.contains(other);
        if rule == client_rule(DEFAULT_NETWORK) && !admits_a_network {
            merged.remove(at);
            notes.push(format!(
                "{rule}: this control plane's default rule is dropped, because the stored rules are narrower"
            ));
            continue;
        }
        if requires_tls {
            notes.push(format!(
                "{rule}: it now admits only clients with TLS, as the stored rules do"
            ));
            let with_tls = rule.replacen("host", "hostssl", 1);
            if merged.contains(&with_tls) {
                merged.remove(at);
                continue;
            }
            merged[at] = with_tls;
        }
        if let Some(last) = merged.iter().rposition(is_stricter).filter(|last| *last > at) {
            merged[at..=last].rotate_left(1);
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_RULE: &str = "host all all samenet scram-sha-256";

    #[test]
    fn a_network_rule_of_new_nodes_bypasses_no_stored_rule() {
        let (north, south) =
            ("host all all 10.0.0.0/16 md5", "host all all 10.1.0.0/16 scram-sha-256");
        let (leaver, others) = ("host all leaver all reject", "host all all 0.0.0.0/0 reject");
        let (cert, loopback) = ("hostssl all all all cert", "host all all 127.0.0.1/32 md5");
        let chosen = "host shop app 10.1.0.0/16 scram-sha-256";
        let south_tls = "hostssl all all 10.1.0.0/16 scram-sha-256";
        let replication = "hostssl replication site all scram-sha-256";
        let site = "hostssl postgres quorate_site_east 10.2.0.1/32 scram-sha-256";
        let cases: [(&str, &[&str], &[&str]); _] = [
            (DEFAULT_RULE, &[], &[DEFAULT_RULE]),
            (DEFAULT_RULE, &[north], &[DEFAULT_RULE, north]),
            (DEFAULT_RULE, &[leaver, north, others], &[leaver, DEFAULT_RULE, north, others]),
            (DEFAULT_RULE, &[loopback, cert], &[loopback, cert]),
            (DEFAULT_RULE, &[others, north], &[others, DEFAULT_RULE, north]),
            (DEFAULT_RULE, &[chosen], &[chosen]),
            (south, &[leaver, cert, others], &[leaver, cert, south_tls, others]),
            (south, &[cert, north], &[cert, south, north]),
            (south, &[cert, south_tls], &[cert, south_tls]),
            (south, &[replication, site], &[replication, site, south]),
            (chosen, &[cert], &[chosen, cert]),
        ];
        for (own, stored, expected) in cases {
            let stored: Vec<_> = stored.iter().map(ToString::to_string).collect();
            let mut merged = [vec![own.to_owned()], stored.clone()].concat();
            let notes = subordinate_network_rules(&mut merged, &stored);
            assert_eq!(merged, expected);
            assert_eq!(notes.is_empty(), expected.contains(&own));
        }
    }
}
