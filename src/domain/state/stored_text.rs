//! Display wording for the texts that the state machine itself writes into the replicated state.
//!
//! Controllers of all versions must derive the same state from the same Raft log, so those texts
//! can never change. They are reworded here, when they are displayed. Any other text is returned
//! unchanged.

/// Pairs of stored and displayed text. `{}` stands for the one variable part.
type Rewordings = &'static [(&'static str, &'static str)];

const AUDIT_ENTRIES: Rewordings = &[
    ("restart of all, one after the other", "rolling restart"),
    ("restored data of {} takes over", "restore on {}"),
    ("copied {} anew", "re-clone of {}"),
    ("called operation {} off", "canceled operation {}"),
    ("end of the pause", "resume"),
    (
        "changed revision {} of the specification",
        "changed revision {} of the cluster configuration",
    ),
    ("took data over", "adopted an existing data directory"),
    ("node {} stays", "canceled the removal of node {}"),
    ("{} stays", "canceled the removal of {}"),
    ("{} is removed", "removed {}"),
    ("{} may come back", "allowed {} to rejoin"),
    ("a step of the control plane", "internal change by the control plane"),
    ("gave node {} up", "canceled the addition of node {}"),
    ("added the key {}", "added API token {}"),
    ("removed the key {}", "removed API token {}"),
    ("closed the API to callers without a key", "closed the API to callers without an API token"),
    ("opened the API to everybody", "opened the API to callers without an API token"),
    ("left encryption between nodes to the leader", "set encryption between nodes to automatic"),
    ("allowed plain connections between nodes", "allowed unencrypted connections between nodes"),
    ("changed the secret of the nodes", "rotated the shared secret"),
    ("took the invitation of node {} back", "revoked the join file of node {}"),
    ("gave the secret to node {}", "sent the shared secret to node {}"),
];

const REMOVAL_CANCEL_REASONS: Rewordings = &[("{} wants it to stay", "requested by {}")];

const REVISION_AUTHORS: Rewordings = &[
    ("the configuration of a node", "initial configuration"),
    ("the control plane, for {}", "automatic rollback for {}"),
];

const OPERATION_FAILURES: Rewordings = &[(
    "{} became primary before all members were restarted; begin it anew",
    "{} became primary before all members were restarted; start the rolling restart again",
)];

/// Returns the display text of an audit log entry.
pub fn audit_entry(stored: &str) -> String {
    reword(stored, AUDIT_ENTRIES)
}

/// Returns the display text of the reason why a member's removal was canceled.
pub fn removal_cancel_reason(stored: &str) -> String {
    reword(stored, REMOVAL_CANCEL_REASONS)
}

/// Returns the display text of the author of a configuration revision.
pub fn revision_author(stored: &str) -> String {
    reword(stored, REVISION_AUTHORS)
}

/// Returns the display text of the reason why an operation failed.
pub fn operation_failure(stored: &str) -> String {
    reword(stored, OPERATION_FAILURES)
}

/// Parses `(actual primary, requested target)` from an operation's failure message that says
/// another member was promoted. The stored message always claims that this member had more WAL,
/// which may not be the real reason.
pub fn parse_wrong_primary(reason: &str) -> Option<(&str, &str)> {
    reason.strip_suffix(" and became primary instead")?.split_once(" held more than ")
}

/// Applies the first rewording that matches the whole text.
fn reword(text: &str, rewordings: Rewordings) -> String {
    let reworded = rewordings.iter().find_map(|(stored, shown)| match stored.split_once("{}") {
        None => (text == *stored).then(|| (*shown).to_owned()),
        Some((prefix, suffix)) => {
            let value = text.strip_prefix(prefix)?.strip_suffix(suffix)?;
            Some(shown.replace("{}", value))
        }
    });
    reworded.unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use quorate_types::MemberName;

    use super::*;
    use crate::state::access::AccessChange;
    use crate::state::command::Change;
    use crate::state::membership::MembershipChange;

    #[test]
    fn stored_audit_entries_are_reworded() {
        let (member, why) = (MemberName::new("b").unwrap(), String::new());
        let kept = Change::Membership(MembershipChange::AbandonRemoval { member, why });
        assert_eq!(audit_entry(&kept.audit_description()), "canceled the removal of b");
        let resumed = Change::Resume { over: None, by: "ann".to_owned() };
        assert_eq!(audit_entry(&resumed.audit_description()), "resume");
        let opened = AccessChange::Close { closed: false }.describe();
        assert_eq!(audit_entry(&opened), "opened the API to callers without an API token");
    }

    #[test]
    fn no_rewording_is_shadowed_by_an_earlier_one() {
        for table in [AUDIT_ENTRIES, REMOVAL_CANCEL_REASONS, REVISION_AUTHORS, OPERATION_FAILURES] {
            for (stored, shown) in table {
                assert_eq!(reword(&stored.replace("{}", "n2"), table), shown.replace("{}", "n2"));
                assert_eq!(stored.matches("{}").count(), shown.matches("{}").count(), "{stored}");
            }
        }
    }

    #[test]
    fn other_texts_are_unchanged() {
        assert_eq!(audit_entry("switchover to b"), "switchover to b");
        assert_eq!(audit_entry("copied anew"), "copied anew");
        assert_eq!(revision_author("root on n1"), "root on n1");
        assert_eq!(operation_failure(""), "");
    }
}
