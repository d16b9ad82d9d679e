//! The `application_name` under which each standby streams.
//!
//! PostgreSQL identifies a synchronous standby by this name alone, and any client can choose it
//! (PostgreSQL manual, section 27.2.8.3). With a member's plain name, any `pg_receivewal` could
//! acknowledge commits that no member has. A private name adds a suffix derived from the shared
//! secret, so it cannot be used by accident or guessed. It is not a password: `SHOW
//! synchronous_standby_names` reveals it to anyone allowed to run that. A client that uses the name
//! without the member's slot is still treated as unknown.

use std::fmt;
use std::sync::{Arc, RwLock};

use quorate_config::Secret;
use quorate_types::lock::RwLockExt as _;
use quorate_types::{ClusterName, MemberName};

use crate::config::conf::Standby;
use crate::sql::status::Walsender;

/// Length of the secret-derived suffix of a standby's `application_name`. PostgreSQL truncates
/// names at 63 bytes, and a member name has at most 40.
const SUFFIX_DIGITS: usize = 22;

/// Derives the `application_name` of each member of a cluster. Clones share the secret.
#[derive(Clone)]
pub struct StandbyNames {
    secret: Arc<RwLock<Secret>>,
    cluster: ClusterName,
}

impl fmt::Debug for StandbyNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Names({})", self.cluster)
    }
}

impl StandbyNames {
    /// Creates the generator of standby `application_name` values for `cluster`, derived from
    /// `secret` (see `Secret::standby_names_secret`).
    pub fn new(secret: Secret, cluster: ClusterName) -> Self {
        Self { secret: Arc::new(RwLock::new(secret)), cluster }
    }

    /// Replaces the secret from which the standbys' `application_name` values are derived. This is
    /// needed because a node that was given only a newer shared secret must learn from its peers
    /// which secret the names derive from.
    pub fn set_secret(&self, secret: &Secret) {
        secret.clone_into(&mut self.secret.write_unpoisoned());
    }

    /// Returns the `application_name` of `member`: its name, with a secret-derived suffix if
    /// `private` is set.
    pub fn application_name(&self, member: &MemberName, private: bool) -> String {
        if !private {
            return member.to_string();
        }
        let secret = self.secret.read_unpoisoned();
        let suffix = secret.standby_name_token(&self.cluster, member);
        // Member names never contain a dot.
        format!("{member}.{}", suffix.expose().get(..SUFFIX_DIGITS).unwrap_or_default())
    }

    /// Returns the member's entry for `synchronous_standby_names`.
    pub fn standby(&self, member: &MemberName, private: bool) -> Standby {
        Standby { member: member.clone(), name: self.application_name(member, private) }
    }

    /// Returns the member that has this `application_name`, with or without the secret-derived
    /// suffix.
    pub fn member(&self, name: &str) -> Option<MemberName> {
        let plain = name.split('.').next().unwrap_or_default();
        let member = MemberName::new(plain).ok()?;
        (name == plain || name == self.application_name(&member, true)).then_some(member)
    }

    /// Returns the cluster member whose walreceiver this walsender serves. The walsender must hold
    /// the member's replication slot and have the member's `application_name`, with or without its
    /// secret suffix. That excludes a base backup that uses the slot.
    pub fn served_member(&self, walsender: &Walsender) -> Option<MemberName> {
        let member = self.member(&walsender.application_name)?;
        let slot = member.slot_name();
        // The slot name alone does not identify the member, because `-` and `_` map to the same
        // character.
        let holds =
            walsender.slot.as_deref() == Some(slot.as_str()) && !walsender.slot_is_temporary;
        holds.then_some(member)
    }
}

/// Returns the names in a `synchronous_standby_names` value that we generated, in which all names
/// are quoted.
pub fn parse_sync_names(setting: &str) -> impl Iterator<Item = &str> {
    // Every second part is within quotes.
    setting.split('"').skip(1).step_by(2)
}

/// Returns the number of acknowledgments that a `synchronous_standby_names` value requires.
pub fn parse_write_quorum(setting: &str) -> u32 {
    let number = setting.split_once('(').and_then(|(head, _)| head.split_whitespace().next_back());
    number.and_then(|n| n.parse().ok()).unwrap_or(u32::from(!setting.trim().is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> MemberName {
        MemberName::new(name).unwrap()
    }

    fn names(secret: &str, cluster: &str) -> StandbyNames {
        let secret = Secret::new(&secret.repeat(32)).unwrap();
        StandbyNames::new(secret, ClusterName::new(cluster).unwrap())
    }

    #[test]
    fn guessed_private_names_are_rejected() {
        let own = names("a", "main");
        let long = member(&format!("m{}", "0".repeat(39)));
        for member in [member("a"), member("pg-1"), long] {
            assert_eq!(own.application_name(&member, false), member.as_str());
            let private = own.application_name(&member, true);
            assert!(private.len() <= 63 && private.starts_with(member.as_str()), "{private}");
            assert_eq!(own.member(&private), Some(member.clone()));
            assert_eq!(own.member(member.as_str()), Some(member.clone()));
            for other in [names("b", "main"), names("a", "other")] {
                assert_ne!(other.application_name(&member, true), private);
                assert_eq!(other.member(&private), None);
            }
        }
        for stranger in ["", "a.", "a.0123456789012345678901", "quorate copy", "A"] {
            assert_eq!(own.member(stranger), None, "{stranger}");
        }
        assert_eq!(
            parse_sync_names("ANY 1 (\"a.1\", \"b-2\")").collect::<Vec<_>>(),
            ["a.1", "b-2"]
        );
        assert_eq!(parse_sync_names("").count(), 0);
    }

    #[test]
    fn served_member_needs_slot_and_name() {
        let names = names("a", "main");
        let served = |name: &str, slot: Option<&str>, slot_is_temporary| {
            let slot = slot.map(str::to_owned);
            let application_name = name.to_owned();
            let walsender =
                Walsender { application_name, slot, slot_is_temporary, ..Walsender::default() };
            names.served_member(&walsender)
        };
        let private = names.application_name(&member("b-1"), true);
        for name in ["b-1", private.as_str()] {
            assert_eq!(served(name, Some("quorate_b_1"), false), Some(member("b-1")));
            assert_eq!(served(name, Some("quorate_b_1"), true), None);
            assert_eq!(served(name, Some("quorate_c"), false), None);
            assert_eq!(served(name, None, false), None);
        }
        assert_eq!(served("quorate copy", Some("quorate_b_1"), false), None);
        assert_eq!(served("b_1", Some("quorate_b_1"), false), Some(member("b_1")));
    }
}
