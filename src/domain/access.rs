//! Who may do what, and who did: the keys of people and programs, whether calls between nodes have to
//! be encrypted, which secret they share, who is invited to join them, and a log of every change that
//! somebody asked for.
//!
//! A node keeps the digest of a key, never the key. Roles are judged where a call comes in; what is
//! agreed on here decides nothing about leases or leadership.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::{ClusterName, KeyName, NodeName, WallMillis};
use serde::{Deserialize, Serialize};

use crate::command::{Rejection, Reply};
use crate::rule::Rule;

/// Most keys: a control plane has people and programs, not the users of an application.
pub const KEYS_MAX: usize = 500;
/// Most entries of the log that are kept; the oldest go first.
pub const LOG_MAX: usize = 1000;
/// Characters of a digest: SHA-256 in hexadecimal digits.
const DIGEST_CHARS: usize = 64;

/// What is agreed on about access.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// How nodes talk to each other.
    #[serde(default)]
    pub encryption: Encryption,
    /// Whether the API answers only who shows who he is. Otherwise everybody who reaches it may do
    /// everything, as in versions from before there were keys.
    #[serde(default)]
    pub closed: bool,
    /// The keys by name.
    #[serde(default)]
    pub keys: BTreeMap<KeyName, Key>,
    /// The secret that the nodes share, once it was changed.
    #[serde(default)]
    pub secret: Option<SecretInForce>,
    /// Nodes that may get the secret, by name.
    #[serde(default)]
    pub invitations: BTreeMap<NodeName, Invitation>,
    /// How often any of that was changed.
    #[serde(default)]
    pub revision: u64,
    /// Changes that somebody asked for, oldest first; bounded by [`LOG_MAX`].
    #[serde(default)]
    pub log: VecDeque<Entry>,
    /// Number of the next entry.
    #[serde(default)]
    pub next_entry: u64,
}

impl Access {
    /// Whether nothing was ever agreed on. Then nothing is written down: versions from before know no
    /// field for it.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The same without what happened, and without what only a leader needs.
    pub fn without_log(&self) -> Self {
        let Self { encryption, closed, revision, next_entry, .. } = *self;
        let (keys, secret) = (self.keys.clone(), self.secret.clone());
        let (invitations, log) = (BTreeMap::new(), VecDeque::new());
        Self { encryption, closed, keys, secret, invitations, revision, log, next_entry }
    }

    /// Whether this node may have the secret: once, and again with the same claim.
    ///
    /// # Errors
    /// It is not invited with this token, or somebody else has used that.
    pub fn admits(
        &self,
        node: &NodeName,
        digest: &str,
        claim: &str,
        now: WallMillis,
    ) -> Result<(), AccessRejection> {
        let invited = |known: &&Invitation| known.until > now && same(&known.digest, digest);
        let known = self.invitations.get(node).filter(invited);
        let known = known.ok_or_else(|| AccessRejection::NotInvited { node: node.clone() })?;
        match &known.used {
            Some(used) if used.claim != claim => {
                let ago_ms = now.0.saturating_sub(used.at.0);
                Err(AccessRejection::Used { node: node.clone(), ago_ms })
            }
            _ => Ok(()),
        }
    }

    /// The key of this name and digest, where it may still be used.
    pub fn key(&self, name: &KeyName, digest: &str, now: WallMillis) -> Result<&Key, KeyProblem> {
        let known = self.keys.get(name).filter(|key| same(&key.digest, digest));
        let key = known.ok_or(KeyProblem::Unknown)?;
        match key.until {
            Some(until) if now >= until => Err(KeyProblem::Over { until }),
            _ => Ok(key),
        }
    }
}

/// Compares in a time that depends on the lengths only.
fn same(a: &str, b: &str) -> bool {
    let difference =
        a.bytes().zip(b.bytes()).fold(0, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    a.len() == b.len() && std::hint::black_box(difference) == 0
}

/// Why a key opens nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyProblem {
    /// There is none of this name and content: it was removed, or never was.
    Unknown,
    /// Its time is over.
    Over {
        /// Since when.
        until: WallMillis,
    },
}

/// How nodes talk to each other. Two that can encrypt always do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encryption {
    /// Plain connections are allowed until nobody needs them any more: then the leader ends that.
    #[default]
    Automatic,
    /// They are refused.
    Required,
    /// They are allowed by the operator's word.
    Optional,
}

/// What somebody may do. Each role may do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Look.
    Viewer,
    /// What loses no data, and runs no program of somebody else's choice: switchover, restart, pause.
    Operator,
    /// Everything.
    Admin,
}

impl Role {
    /// Its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A key of somebody.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// What it opens.
    pub role: Role,
    /// SHA-256 of the key, in hexadecimal digits.
    pub digest: String,
    /// Until when it holds; `None` for ever.
    #[serde(default)]
    pub until: Option<WallMillis>,
    /// When it was made.
    pub made_at: WallMillis,
}

/// The secret that the nodes share, since it was changed. Nothing here tells what it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretInForce {
    /// By which it is told from others.
    pub id: u64,
    /// What the private names of standbys are made of. It outlives every secret: the names of a running
    /// cluster do not change.
    pub names: String,
    /// The certificate by which whoever knows the nodes by the secret before knows them by this one, as
    /// PEM.
    pub bridge: String,
}

/// A node that may get the secret, once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// SHA-256 of the token that it has to show, in hexadecimal digits.
    pub digest: String,
    /// Until when.
    pub until: WallMillis,
    /// Who has used it: a number of his choice, so that he may ask again after a lost answer.
    #[serde(default)]
    pub used: Option<Used>,
}

/// The use of an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// By whom.
    pub claim: String,
    /// When.
    pub at: WallMillis,
}

/// Who asked, as the node knows that took the call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The name of the key, or of the user of the machine; empty for somebody who showed nothing.
    pub name: String,
    /// By which way.
    pub way: CallerWay,
    /// From where: an IP address, or the name of a node.
    pub from: String,
}

/// By which way somebody asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerWay {
    /// On a node, through its socket.
    Socket,
    /// With a key.
    Key,
    /// Without showing who he is.
    Open,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, way, from } = self;
        match way {
            CallerWay::Socket => write!(f, "{name} on {from}"),
            CallerWay::Key => write!(f, "{name} (key) from {from}"),
            CallerWay::Open => write!(f, "somebody from {from}"),
        }
    }
}

/// A change that somebody asked for, and that was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its number, growing by one.
    pub id: u64,
    /// When, by the proposer's wall clock.
    pub at: WallMillis,
    /// Who.
    pub caller: Caller,
    /// The cluster that it was about, if one.
    #[serde(default)]
    pub cluster: Option<ClusterName>,
    /// What.
    pub what: String,
}

/// A command about access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessCommand {
    /// When it was proposed, by the proposer's wall clock.
    pub access_at: WallMillis,
    /// What to do.
    pub access: AccessAct,
}

/// What a command about access does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessAct {
    /// Adds a key.
    Add {
        /// Its name, which nobody has.
        name: KeyName,
        /// What it opens.
        role: Role,
        /// SHA-256 of the key, in hexadecimal digits.
        digest: String,
        /// Until when it holds.
        until: Option<WallMillis>,
    },
    /// Removes a key: it opens nothing from then on.
    Remove {
        /// Its name.
        name: KeyName,
    },
    /// Has the API answer only who shows who he is, or everybody.
    Close {
        /// Which of the two.
        closed: bool,
    },
    /// Says how nodes talk to each other.
    Encrypt {
        /// How.
        encryption: Encryption,
    },
    /// From now on the nodes share this secret, and no other opens anything.
    ChangeSecret {
        /// Which. What its names are made of counts only the first time.
        secret: SecretInForce,
    },
    /// Invites a node, in the place of an earlier invitation.
    Invite {
        /// Its name.
        node: NodeName,
        /// SHA-256 of the token that it has to show, in hexadecimal digits.
        digest: String,
        /// Until when it may.
        until: WallMillis,
    },
    /// Takes an invitation back.
    Uninvite {
        /// Of which node.
        node: NodeName,
    },
    /// Lets a node have the secret, which has shown its token.
    Admit {
        /// Its name.
        node: NodeName,
        /// SHA-256 of the token.
        digest: String,
        /// A number of its choice.
        claim: String,
    },
}

impl AccessAct {
    /// What it does, for a person.
    pub fn what(&self) -> String {
        match self {
            Self::Add { name, role, .. } => format!("added the key {name} ({role})"),
            Self::Remove { name } => format!("removed the key {name}"),
            Self::Close { closed: true } => "closed the API to callers without a key".to_owned(),
            Self::Close { closed: false } => "opened the API to everybody".to_owned(),
            Self::Encrypt { encryption } => match encryption {
                Encryption::Automatic => "left encryption between nodes to the leader",
                Encryption::Required => "required encryption between nodes",
                Encryption::Optional => "allowed plain connections between nodes",
            }
            .to_owned(),
            Self::ChangeSecret { .. } => "changed the secret of the nodes".to_owned(),
            Self::Invite { node, .. } => format!("invited node {node}"),
            Self::Uninvite { node } => format!("took the invitation of node {node} back"),
            Self::Admit { node, .. } => format!("gave the secret to node {node}"),
        }
    }
}

/// Why a command about access was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AccessRejection {
    /// The name is taken.
    #[error("there is a key {name} already")]
    NameTaken {
        /// The name.
        name: KeyName,
    },
    /// No such key.
    #[error("there is no key {name}")]
    Unknown {
        /// The name.
        name: KeyName,
    },
    /// There are enough.
    #[error("there are {KEYS_MAX} keys, and more are not allowed")]
    TooMany,
    /// It is no digest.
    #[error("a digest of {DIGEST_CHARS} hexadecimal digits is wanted")]
    Digest,
    /// The node is not invited, or shows another token.
    #[error(
        "node {node} is not invited with this join file: it was replaced, taken back, or is over"
    )]
    NotInvited {
        /// Which.
        node: NodeName,
    },
    /// Somebody has used the invitation.
    #[error(
        "the join file of node {node} was used before, {} s ago: whoever did that has the secret of the \
         control plane", .ago_ms / 1000
    )]
    Used {
        /// Of which node.
        node: NodeName,
        /// How long ago, in milliseconds.
        ago_ms: u64,
    },
}

impl AccessRejection {
    /// The rule that it is.
    pub fn rule(&self) -> Rule {
        match self {
            Self::NameTaken { .. } => rule!("key.name-free"),
            Self::Unknown { .. } => rule!("key.exists"),
            Self::TooMany => rule!("key.bound"),
            Self::Digest => rule!("key.digest"),
            Self::NotInvited { .. } => rule!("node.invited"),
            Self::Used { .. } => rule!("node.invitation-unused"),
        }
    }
}

/// Applies a command about access. Total and deterministic; a refusal changes nothing.
pub fn apply(access: &mut Access, command: &AccessCommand) -> Reply {
    match change(access, command) {
        Ok(true) => {
            access.revision += 1;
            Reply::Applied { operation: None }
        }
        Ok(false) => Reply::Nothing,
        Err(rejection) => Reply::Rejected(Rejection::Access(rejection)),
    }
}

fn check_digest(digest: &str) -> Result<(), AccessRejection> {
    let is_one = digest.len() == DIGEST_CHARS && digest.bytes().all(|b| b.is_ascii_hexdigit());
    if is_one { Ok(()) } else { Err(AccessRejection::Digest) }
}

/// Whether anything has changed.
fn change(access: &mut Access, command: &AccessCommand) -> Result<bool, AccessRejection> {
    let now = command.access_at;
    match &command.access {
        AccessAct::Add { name, role, digest, until } => {
            if access.keys.contains_key(name) {
                return Err(AccessRejection::NameTaken { name: name.clone() });
            }
            if access.keys.len() >= KEYS_MAX {
                return Err(AccessRejection::TooMany);
            }
            check_digest(digest)?;
            let (digest, made_at) = (digest.clone(), now);
            access.keys.insert(name.clone(), Key { role: *role, digest, until: *until, made_at });
        }
        AccessAct::Remove { name } => {
            let removed = access.keys.remove(name);
            removed.ok_or_else(|| AccessRejection::Unknown { name: name.clone() })?;
        }
        AccessAct::Close { closed } if access.closed == *closed => return Ok(false),
        AccessAct::Close { closed } => access.closed = *closed,
        AccessAct::Encrypt { encryption } if access.encryption == *encryption => return Ok(false),
        AccessAct::Encrypt { encryption } => access.encryption = *encryption,
        AccessAct::ChangeSecret { secret } => {
            if access.secret.as_ref().is_some_and(|known| known.id == secret.id) {
                return Ok(false);
            }
            let names = access.secret.take().map(|former| former.names);
            let names = names.unwrap_or_else(|| secret.names.clone());
            access.secret = Some(SecretInForce { names, ..secret.clone() });
        }
        AccessAct::Invite { node, digest, until } => {
            check_digest(digest)?;
            // What is over is kept no longer than until the next one.
            access.invitations.retain(|_, known| known.until > now);
            if access.invitations.len() >= KEYS_MAX && !access.invitations.contains_key(node) {
                return Err(AccessRejection::TooMany);
            }
            let invitation = Invitation { digest: digest.clone(), until: *until, used: None };
            access.invitations.insert(node.clone(), invitation);
        }
        AccessAct::Uninvite { node } => return Ok(access.invitations.remove(node).is_some()),
        AccessAct::Admit { node, digest, claim } => {
            access.admits(node, digest, claim, now)?;
            match access.invitations.get_mut(node) {
                Some(known) if known.used.is_none() => {
                    known.used = Some(Used { claim: claim.clone(), at: now });
                }
                _ => return Ok(false),
            }
        }
    }
    Ok(true)
}

/// Notes who asked for a change, where it was accepted.
pub fn note(
    access: &mut Access,
    at: WallMillis,
    caller: &Caller,
    (cluster, what): (Option<ClusterName>, String),
    reply: &Reply,
) {
    if !matches!(reply, Reply::Applied { .. }) {
        return;
    }
    access.log.push_back(Entry {
        id: access.next_entry,
        at,
        caller: caller.clone(),
        cluster,
        what,
    });
    access.next_entry += 1;
    while access.log.len() > LOG_MAX {
        access.log.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: WallMillis = WallMillis(1_000);

    fn name(text: &str) -> KeyName {
        KeyName::new(text).unwrap()
    }

    fn act(access: &mut Access, act: AccessAct) -> Reply {
        apply(access, &AccessCommand { access_at: AT, access: act })
    }

    fn add(who: &str, until: Option<WallMillis>) -> AccessAct {
        AccessAct::Add { name: name(who), role: Role::Operator, digest: "ab".repeat(32), until }
    }

    #[test]
    fn a_key_opens_from_its_making_to_its_end_or_removal() {
        let mut access = Access::default();
        let digest = "ab".repeat(32);
        let opens = |access: &Access, who, digest: &str, at| {
            access.key(&name(who), digest, WallMillis(at)).map(|key| key.role)
        };
        assert_eq!(opens(&access, "ann", &digest, 1), Err(KeyProblem::Unknown));
        let applied = Reply::Applied { operation: None };
        assert_eq!(act(&mut access, add("ann", Some(WallMillis(5_000)))), applied);
        assert_eq!(opens(&access, "ann", &digest, 4_999), Ok(Role::Operator));
        let over = KeyProblem::Over { until: WallMillis(5_000) };
        assert_eq!(opens(&access, "ann", &digest, 5_000), Err(over));
        for wrong in ["", "ab", &"ab".repeat(33), &"cd".repeat(32)] {
            assert_eq!(opens(&access, "ann", wrong, 1), Err(KeyProblem::Unknown), "{wrong}");
        }
        assert_eq!(act(&mut access, AccessAct::Remove { name: name("ann") }), applied);
        assert_eq!(access.revision, 2);
        assert_eq!(opens(&access, "ann", &digest, 1), Err(KeyProblem::Unknown));
    }

    #[test]
    fn a_refusal_changes_nothing() {
        let mut access = Access::default();
        act(&mut access, add("ann", None));
        let before = access.clone();
        let rule = |reply| match reply {
            Reply::Rejected(Rejection::Access(rejection)) => rejection.rule().name,
            other => panic!("{other:?}"),
        };
        assert_eq!(rule(act(&mut access, add("ann", None))), "key.name-free");
        assert_eq!(rule(act(&mut access, AccessAct::Remove { name: name("bob") })), "key.exists");
        let short = AccessAct::Add {
            name: name("bob"),
            role: Role::Viewer,
            digest: "key itself".to_owned(),
            until: None,
        };
        assert_eq!(rule(act(&mut access, short)), "key.digest");
        assert_eq!(act(&mut access, AccessAct::Close { closed: false }), Reply::Nothing);
        assert_eq!(access, before);
    }

    #[test]
    fn an_invitation_is_used_once() {
        let mut access = Access::default();
        let node = NodeName::new("n4").unwrap();
        let admit = |digit: &str, claim: &str| AccessAct::Admit {
            node: NodeName::new("n4").unwrap(),
            digest: digit.repeat(64),
            claim: claim.to_owned(),
        };
        let invite = |digit: &str, until| AccessAct::Invite {
            node: node.clone(),
            digest: digit.repeat(64),
            until: WallMillis(until),
        };
        let rule = |reply| match reply {
            Reply::Rejected(Rejection::Access(rejection)) => rejection.rule().name,
            other => panic!("{other:?}"),
        };
        let applied = Reply::Applied { operation: None };
        assert_eq!(rule(act(&mut access, admit("a", "x"))), "node.invited");
        assert_eq!(act(&mut access, invite("a", 5_000)), applied);
        assert_eq!(rule(act(&mut access, admit("b", "x"))), "node.invited");
        assert_eq!(act(&mut access, admit("a", "x")), applied);
        // After a lost answer; whoever else has the file is told that it was used.
        assert_eq!(act(&mut access, admit("a", "x")), Reply::Nothing);
        assert_eq!(rule(act(&mut access, admit("a", "y"))), "node.invitation-unused");
        // Another file takes the place of the first.
        assert_eq!(act(&mut access, invite("c", 5_000)), applied);
        assert_eq!(rule(act(&mut access, admit("a", "x"))), "node.invited");
        assert_eq!(act(&mut access, AccessAct::Uninvite { node: node.clone() }), applied);
        assert_eq!(rule(act(&mut access, admit("c", "x"))), "node.invited");
        assert_eq!(act(&mut access, invite("a", AT.0)), applied);
        assert_eq!(rule(act(&mut access, admit("a", "x"))), "node.invited", "it is over");
    }

    #[test]
    fn names_outlive_the_secret_that_they_were_made_of() {
        let mut access = Access::default();
        let change = |id, names: &str| AccessAct::ChangeSecret {
            secret: SecretInForce { id, names: names.to_owned(), bridge: id.to_string() },
        };
        act(&mut access, change(1, "first"));
        act(&mut access, change(2, "second"));
        assert_eq!(act(&mut access, change(2, "third")), Reply::Nothing);
        let known = access.without_log().secret.unwrap();
        assert_eq!((known.id, &*known.names, &*known.bridge), (2, "first", "2"));
    }

    #[test]
    fn the_log_is_bounded_and_has_only_what_was_accepted() {
        let mut access = Access::default();
        let caller =
            Caller { name: "ann".to_owned(), way: CallerWay::Key, from: "10.0.0.5".to_owned() };
        let mut note = |reply: &Reply| {
            super::note(&mut access, AT, &caller, (None, "x".to_owned()), reply);
        };
        note(&Reply::Nothing);
        (0..LOG_MAX + 3).for_each(|_| note(&Reply::Applied { operation: None }));
        assert_eq!(access.log.len(), LOG_MAX);
        assert_eq!(access.log[0].id, 3);
        assert_eq!(access.log[0].caller.to_string(), "ann (key) from 10.0.0.5");
    }
}
