//! Under which names standbys stream (`application_name`).
//!
//! Owns their form. PostgreSQL counts a confirmation by that name alone, which every client chooses
//! (PostgreSQL manual, section 27.2.8.3): with a member's own name any `pg_receivewal` would release
//! commits that no member has. A private name has a mark that is derived from the shared secret, so
//! that nobody gets it by accident or by a guess. It is no password: `SHOW synchronous_standby_names`
//! tells it to everybody who may ask. Who streams under it without the member's slot is still a
//! stranger.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use quorate_config::Secret;
use quorate_types::{ClusterName, MemberName};

use crate::conf::Standby;
use crate::status::Walsender;

/// Digits of a mark. PostgreSQL cuts names at 63 bytes, and a member's has 40 at most.
const MARK_DIGITS: usize = 22;

/// The names of a cluster's members. Clones share what they are made of.
#[derive(Clone)]
pub struct Names {
    secret: Arc<RwLock<Secret>>,
    cluster: ClusterName,
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Names({})", self.cluster)
    }
}

impl Names {
    /// Those of `cluster`, made of this (see `Secret::names`).
    pub fn new(secret: Secret, cluster: ClusterName) -> Self {
        Self { secret: Arc::new(RwLock::new(secret)), cluster }
    }

    /// From now on they are made of this: a node that was given a later secret of the control plane
    /// hears only from the others what its names are made of.
    pub fn learn(&self, secret: &Secret) {
        secret.clone_into(&mut self.secret.write().unwrap_or_else(PoisonError::into_inner));
    }

    /// The name of `member`: its private one, or its own.
    pub fn of(&self, member: &MemberName, private: bool) -> String {
        if !private {
            return member.to_string();
        }
        let secret = self.secret.read().unwrap_or_else(PoisonError::into_inner);
        let mark = secret.standby_mark(&self.cluster, member);
        // No member's own name has a point.
        format!("{member}.{}", mark.expose().get(..MARK_DIGITS).unwrap_or_default())
    }

    /// The member as one that confirms commits.
    pub fn standby(&self, member: &MemberName, private: bool) -> Standby {
        Standby { member: member.clone(), name: self.of(member, private) }
    }

    /// Whose name this is, the private one or the own.
    pub fn member(&self, name: &str) -> Option<MemberName> {
        let own = name.split('.').next().unwrap_or_default();
        let member = MemberName::new(own).ok()?;
        (name == own || name == self.of(&member, true)).then_some(member)
    }

    /// The member whose walreceiver this walsender serves: it holds the member's slot, and has one of
    /// its names, which a base backup through the slot has not.
    pub fn served(&self, walsender: &Walsender) -> Option<MemberName> {
        let member = self.member(&walsender.application_name)?;
        let slot = member.slot_name();
        // A slot's name is not enough to have the member's: two characters became one.
        let holds =
            walsender.slot.as_deref() == Some(slot.as_str()) && !walsender.slot_is_temporary;
        holds.then_some(member)
    }
}

/// The names that a value of `synchronous_standby_names` lists. It is ours, so they are in quotes.
pub fn listed(setting: &str) -> impl Iterator<Item = &str> {
    // Every second part is within quotes.
    setting.split('"').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> MemberName {
        MemberName::new(name).unwrap()
    }

    fn names(secret: &str, cluster: &str) -> Names {
        let secret = Secret::new(&secret.repeat(32)).unwrap();
        Names::new(secret, ClusterName::new(cluster).unwrap())
    }

    #[test]
    fn private_names_are_told_from_guesses() {
        let own = names("a", "main");
        let long = member(&format!("m{}", "0".repeat(39)));
        for member in [member("a"), member("pg-1"), long] {
            assert_eq!(own.of(&member, false), member.as_str());
            let private = own.of(&member, true);
            assert!(private.len() <= 63 && private.starts_with(member.as_str()), "{private}");
            assert_eq!(own.member(&private), Some(member.clone()));
            assert_eq!(own.member(member.as_str()), Some(member.clone()));
            for other in [names("b", "main"), names("a", "other")] {
                assert_ne!(other.of(&member, true), private);
                assert_eq!(other.member(&private), None);
            }
        }
        for stranger in ["", "a.", "a.0123456789012345678901", "quorate copy", "A"] {
            assert_eq!(own.member(stranger), None, "{stranger}");
        }
        assert_eq!(listed("ANY 1 (\"a.1\", \"b-2\")").collect::<Vec<_>>(), ["a.1", "b-2"]);
        assert_eq!(listed("").count(), 0);
    }

    #[test]
    fn who_is_served_holds_the_slot_and_has_the_name() {
        let names = names("a", "main");
        let served = |name: &str, slot: Option<&str>, slot_is_temporary| {
            let slot = slot.map(str::to_owned);
            let application_name = name.to_owned();
            let walsender =
                Walsender { application_name, slot, slot_is_temporary, ..Walsender::default() };
            names.served(&walsender)
        };
        let private = names.of(&member("b-1"), true);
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
