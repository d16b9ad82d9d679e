//! Replicated access control state: API tokens, encryption between nodes, the shared secret,
//! invitations for joining nodes, and the audit log.
//!
//! Nodes store only the digest of a token. Roles are checked where a call is received. Nothing here
//! affects leases or leadership.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::{ClusterName, KeyName, NodeName, WallMillis};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::rule::Rule;
use crate::state::command::{CommandReply, Rejection};
use crate::state::cow::CowArc;

/// Maximum number of API tokens. They are for operators and tools, not for an application's users.
pub const KEYS_MAX: usize = 500;
/// Maximum number of audit log entries. The oldest are dropped first.
pub const AUDIT_LOG_MAX: usize = 1000;
/// Length of a SHA-256 digest in hexadecimal digits.
const DIGEST_CHARS: usize = 64;

/// The replicated access control state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessState {
    /// Encryption policy between nodes.
    #[serde(default)]
    pub encryption: NodeEncryption,
    /// Whether the API requires authentication. Otherwise any client that reaches it may do
    /// anything, as in versions without API tokens.
    #[serde(default)]
    pub closed: bool,
    /// Whether `initial_access` closed the API, rather than an operator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed_initially: bool,
    /// Whether an operator has ever opened the API, which overrides `initial_access` for good.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opened: bool,
    /// API tokens by name.
    #[serde(default)]
    pub keys: BTreeMap<KeyName, ApiTokenRecord>,
    /// Metadata of the secret that the control plane's nodes share; `None` until its first
    /// rotation.
    #[serde(default)]
    pub secret: Option<CurrentSecret>,
    /// Invitations that let joining nodes fetch the control plane's shared secret, by node name.
    #[serde(default)]
    pub invitations: BTreeMap<NodeName, Invitation>,
    /// Revision of the access control state, incremented by each change other than to the audit
    /// log.
    #[serde(default)]
    pub revision: u64,
    /// The audit log of requested changes, oldest first; bounded by [`AUDIT_LOG_MAX`].
    #[serde(default)]
    pub log: CowArc<VecDeque<AuditLogEntry>>,
    /// ID of the next audit log entry.
    #[serde(default)]
    pub next_entry: u64,
}

impl AccessState {
    /// Checks whether the access control state was never changed. It is then not serialized,
    /// because older versions have no field for it.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a copy without the audit log and without the invitations, which only the leader
    /// needs.
    pub fn without_audit_log(&self) -> Self {
        let (keys, secret) = (self.keys.clone(), self.secret.clone());
        Self { keys, secret, invitations: BTreeMap::new(), log: CowArc::default(), ..*self }
    }

    /// Checks whether `initial_access` still decides, because nobody has closed or opened the API.
    pub fn is_undecided(&self) -> bool {
        !self.closed && !self.opened
    }

    /// Checks whether a joining node may fetch the control plane's shared secret. An invitation can
    /// be used once, and retried only with the same `claim`, a value chosen by the node.
    ///
    /// # Errors
    /// The node has no valid invitation with this token, or it was used with another claim.
    pub fn check_invitation(
        &self,
        node: &NodeName,
        digest: &str,
        claim: &str,
        now: WallMillis,
    ) -> Result<(), AccessRejection> {
        let invited = |invitation: &&Invitation| {
            invitation.until > now && constant_time_eq(&invitation.digest, digest)
        };
        let invitation = self.invitations.get(node).filter(invited);
        let invitation =
            invitation.ok_or_else(|| AccessRejection::NotInvited { node: node.clone() })?;
        match &invitation.used {
            Some(used) if used.claim != claim => {
                let ago_ms = now.0.saturating_sub(used.at.0);
                Err(AccessRejection::Used { node: node.clone(), ago_ms })
            }
            _ => Ok(()),
        }
    }

    /// Returns the API token with this name and digest, unless it has expired.
    pub fn find_token(
        &self,
        name: &KeyName,
        digest: &str,
        now: WallMillis,
    ) -> Result<&ApiTokenRecord, ApiTokenError> {
        let found = self.keys.get(name).filter(|key| constant_time_eq(&key.digest, digest));
        let key = found.ok_or(ApiTokenError::Unknown)?;
        match key.until {
            Some(until) if now >= until => Err(ApiTokenError::Expired { until }),
            _ => Ok(key),
        }
    }
}

/// Compares two strings in a time that depends only on their lengths, to prevent timing attacks.
fn constant_time_eq(a: &str, b: &str) -> bool {
    a.as_bytes().ct_eq(b.as_bytes()).into()
}

/// The reason why an API token is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiTokenError {
    /// No token has this name and digest: it was removed or never existed.
    Unknown,
    /// The token has expired.
    Expired {
        /// When the API token expired.
        until: WallMillis,
    },
}

/// Encryption policy between nodes. Two nodes that support TLS always use it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeEncryption {
    /// Unencrypted connections are allowed until no node needs them; the leader then requires
    /// encryption.
    #[default]
    Automatic,
    /// Unencrypted connections are refused.
    Required,
    /// Unencrypted connections are explicitly allowed by the operator.
    Optional,
}

/// A caller's role. Each role includes the permissions of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Role with read-only access to the API.
    Viewer,
    /// Role that allows actions that lose no data and run no program of the caller's choice:
    /// switchover, restart, pause.
    Operator,
    /// Role with full access to the API.
    Admin,
}

impl Role {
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

/// A stored API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiTokenRecord {
    /// The role that the token grants.
    pub role: Role,
    /// SHA-256 of the token, in hexadecimal digits.
    pub digest: String,
    /// Expiry time; `None` if the token does not expire.
    #[serde(default)]
    pub until: Option<WallMillis>,
    /// When the API token was created.
    pub made_at: WallMillis,
}

/// Metadata of the shared secret after a rotation. It does not reveal the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentSecret {
    /// ID that distinguishes the nodes' current shared secret from those of other rotations.
    pub id: u64,
    /// The seed of the unguessable names under which standbys stream. It survives every rotation of
    /// the shared secret, so the names in a running cluster do not change.
    pub names: String,
    /// Bridge certificate, as PEM, with which clients that trust the CA of the nodes' previous
    /// shared secret can verify nodes under the current one.
    pub bridge: String,
}

/// Permission for a node to fetch the shared secret once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// SHA-256 of the join token that the node must present, in hexadecimal digits.
    pub digest: String,
    /// When the node's invitation to join expires.
    pub until: WallMillis,
    /// Set once the invitation is used. It holds a value chosen by the node, so that the node can
    /// retry after a lost response.
    #[serde(default)]
    pub used: Option<InvitationUse>,
}

/// A record that a joining node has used its invitation to fetch the control plane's shared secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationUse {
    /// Value chosen by the joining node that used the invitation, which identifies its retries.
    pub claim: String,
    /// When the joining node used the invitation.
    pub at: WallMillis,
}

/// The identity of a caller, as seen by the node that received the call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// Name of the API token or of the OS user; empty for an unauthenticated caller.
    pub name: String,
    /// How the caller was authenticated.
    pub way: CallerAuth,
    /// Origin of the call: an IP address or a node name.
    pub from: String,
}

/// How a caller was authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerAuth {
    /// The API caller was authenticated locally, through a node's Unix socket.
    Socket,
    /// The API caller was authenticated with an API token.
    Key,
    /// The API caller was not authenticated.
    Open,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, way, from } = self;
        match way {
            CallerAuth::Socket => write!(f, "{name} on {from}"),
            CallerAuth::Key => write!(f, "{name} (API token) from {from}"),
            CallerAuth::Open => write!(f, "anonymous from {from}"),
        }
    }
}

/// An audit log entry: a requested change that was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLogEntry {
    /// Sequential ID of the audit log entry.
    pub id: u64,
    /// Time of the audited change, by the proposer's wall clock.
    pub at: WallMillis,
    pub caller: Caller,
    /// The cluster that the audited change affected, if any.
    #[serde(default)]
    pub cluster: Option<ClusterName>,
    /// Human-readable description of the audited change.
    pub what: String,
}

/// A Raft command that changes the access control state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessCommand {
    /// Time of the proposal, by the proposer's wall clock.
    pub access_at: WallMillis,
    pub access: AccessChange,
}

/// A change to the access control state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessChange {
    /// Adds an API token.
    Add {
        /// Token name, which must be unused.
        name: KeyName,
        /// The role that the token grants.
        role: Role,
        /// SHA-256 of the token, in hexadecimal digits.
        digest: String,
        /// When the API token expires; `None` for never.
        until: Option<WallMillis>,
    },
    /// Revokes an API token.
    Remove { name: KeyName },
    /// Sets whether the API requires authentication.
    Close { closed: bool },
    /// Closes the API as `initial_access` requires, unless it was already closed or opened.
    /// Requires feature level 2.
    CloseInitially,
    /// Opens the API and overrides `initial_access`. Requires feature level 2.
    Open,
    /// Sets the encryption policy between nodes.
    Encrypt { encryption: NodeEncryption },
    /// Rotates the shared secret. No other secret is accepted afterwards.
    ChangeSecret {
        /// Metadata of the nodes' new shared secret. Its seed for the standbys' replication names
        /// is used only in the first rotation.
        secret: CurrentSecret,
    },
    /// Invites a node to join and fetch the shared secret, replacing any earlier invitation for it.
    Invite {
        node: NodeName,
        /// SHA-256 of the join token that the node must present, in hexadecimal digits.
        digest: String,
        /// When the node's invitation to join expires.
        until: WallMillis,
    },
    /// Revokes a node's invitation to join the control plane.
    Uninvite { node: NodeName },
    /// Lets a joining node that has presented its join token fetch the control plane's shared
    /// secret.
    Admit {
        node: NodeName,
        /// SHA-256 of the join token.
        digest: String,
        /// A value chosen by the joining node, which identifies its retries after a lost response.
        claim: String,
    },
}

impl AccessChange {
    /// Describes the change for the audit log.
    ///
    /// The text is replicated state and must never change; see [`crate::state::stored_text`].
    pub fn describe(&self) -> String {
        match self {
            Self::Add { name, role, .. } => format!("added the key {name} ({role})"),
            Self::Remove { name } => format!("removed the key {name}"),
            Self::Close { closed: true } => "closed the API to callers without a key".to_owned(),
            Self::Close { closed: false } | Self::Open => "opened the API to everybody".to_owned(),
            Self::CloseInitially => "closed the API as initial_access requires".to_owned(),
            Self::Encrypt { encryption } => match encryption {
                NodeEncryption::Automatic => "left encryption between nodes to the leader",
                NodeEncryption::Required => "required encryption between nodes",
                NodeEncryption::Optional => "allowed plain connections between nodes",
            }
            .to_owned(),
            Self::ChangeSecret { .. } => "changed the secret of the nodes".to_owned(),
            Self::Invite { node, .. } => format!("invited node {node}"),
            Self::Uninvite { node } => format!("took the invitation of node {node} back"),
            Self::Admit { node, .. } => format!("gave the secret to node {node}"),
        }
    }
}

/// The reason why an access command was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AccessRejection {
    #[error("API token {name} already exists")]
    NameTaken { name: KeyName },
    #[error("API token {name} does not exist")]
    Unknown { name: KeyName },
    #[error("the limit of {KEYS_MAX} API tokens or pending invitations is reached")]
    TooMany,
    #[error("the digest must have {DIGEST_CHARS} hexadecimal digits")]
    Digest,
    /// The node has no valid invitation, or presented a different token.
    #[error(
        "the join file for node {node} is not valid: it was replaced or revoked, or has expired"
    )]
    NotInvited { node: NodeName },
    /// The invitation to join was already used, and this request is not a retry of that use.
    #[error(
        "the join file for node {node} was already used {} s ago; whoever used it has the \
         shared secret", .ago_ms / 1000
    )]
    Used {
        node: NodeName,
        /// Time since the invitation was used, in milliseconds.
        ago_ms: u64,
    },
}

impl AccessRejection {
    /// Returns the rule (stable name, code and hint) that the rejected access control command
    /// violates.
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

/// Applies an access command. Total and deterministic; a rejection changes nothing.
pub fn apply(access: &mut AccessState, command: &AccessCommand) -> CommandReply {
    match apply_change(access, command) {
        Ok(true) => {
            access.revision += 1;
            CommandReply::Applied { operation: None }
        }
        Ok(false) => CommandReply::Nothing,
        Err(rejection) => CommandReply::Rejected(Rejection::Access(rejection)),
    }
}

fn check_digest(digest: &str) -> Result<(), AccessRejection> {
    let is_valid = digest.len() == DIGEST_CHARS && digest.bytes().all(|b| b.is_ascii_hexdigit());
    if is_valid { Ok(()) } else { Err(AccessRejection::Digest) }
}

/// Applies one change to the access control state. Returns whether the state changed.
fn apply_change(
    access: &mut AccessState,
    command: &AccessCommand,
) -> Result<bool, AccessRejection> {
    let now = command.access_at;
    match &command.access {
        AccessChange::Add { name, role, digest, until } => {
            if access.keys.contains_key(name) {
                return Err(AccessRejection::NameTaken { name: name.clone() });
            }
            if access.keys.len() >= KEYS_MAX {
                return Err(AccessRejection::TooMany);
            }
            check_digest(digest)?;
            let (digest, made_at) = (digest.clone(), now);
            access.keys.insert(
                name.clone(),
                ApiTokenRecord { role: *role, digest, until: *until, made_at },
            );
        }
        AccessChange::Remove { name } => {
            let removed = access.keys.remove(name);
            removed.ok_or_else(|| AccessRejection::Unknown { name: name.clone() })?;
        }
        AccessChange::Close { closed } if access.closed == *closed => return Ok(false),
        AccessChange::Close { closed } => access.closed = *closed,
        AccessChange::CloseInitially if !access.is_undecided() => return Ok(false),
        AccessChange::CloseInitially => (access.closed, access.closed_initially) = (true, true),
        AccessChange::Open if access.opened && !access.closed => return Ok(false),
        AccessChange::Open => (access.closed, access.opened) = (false, true),
        AccessChange::Encrypt { encryption } if access.encryption == *encryption => {
            return Ok(false);
        }
        AccessChange::Encrypt { encryption } => access.encryption = *encryption,
        AccessChange::ChangeSecret { secret } => {
            if access.secret.as_ref().is_some_and(|existing| existing.id == secret.id) {
                return Ok(false);
            }
            let names = access.secret.take().map(|former| former.names);
            let names = names.unwrap_or_else(|| secret.names.clone());
            access.secret = Some(CurrentSecret { names, ..secret.clone() });
        }
        AccessChange::Invite { node, digest, until } => {
            check_digest(digest)?;
            // Expired invitations are removed when the next one is created.
            access.invitations.retain(|_, existing| existing.until > now);
            if access.invitations.len() >= KEYS_MAX && !access.invitations.contains_key(node) {
                return Err(AccessRejection::TooMany);
            }
            let invitation = Invitation { digest: digest.clone(), until: *until, used: None };
            access.invitations.insert(node.clone(), invitation);
        }
        AccessChange::Uninvite { node } => return Ok(access.invitations.remove(node).is_some()),
        AccessChange::Admit { node, digest, claim } => {
            access.check_invitation(node, digest, claim, now)?;
            match access.invitations.get_mut(node) {
                Some(existing) if existing.used.is_none() => {
                    existing.used = Some(InvitationUse { claim: claim.clone(), at: now });
                }
                _ => return Ok(false),
            }
        }
    }
    Ok(true)
}

/// Appends a requested change to the audit log if it was applied.
pub fn record_audit_entry(
    access: &mut AccessState,
    at: WallMillis,
    caller: &Caller,
    (cluster, what): (Option<ClusterName>, String),
    reply: &CommandReply,
) {
    if !matches!(reply, CommandReply::Applied { .. }) {
        return;
    }
    access.log.push_back(AuditLogEntry {
        id: access.next_entry,
        at,
        caller: caller.clone(),
        cluster,
        what,
    });
    access.next_entry += 1;
    while access.log.len() > AUDIT_LOG_MAX {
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

    fn act(access: &mut AccessState, act: AccessChange) -> CommandReply {
        apply(access, &AccessCommand { access_at: AT, access: act })
    }

    fn add(who: &str, until: Option<WallMillis>) -> AccessChange {
        AccessChange::Add { name: name(who), role: Role::Operator, digest: "ab".repeat(32), until }
    }

    #[test]
    fn token_is_valid_until_expiry_or_removal() {
        let mut access = AccessState::default();
        let digest = "ab".repeat(32);
        let role_of = |access: &AccessState, who, digest: &str, at| {
            access.find_token(&name(who), digest, WallMillis(at)).map(|key| key.role)
        };
        assert_eq!(role_of(&access, "ann", &digest, 1), Err(ApiTokenError::Unknown));
        let applied = CommandReply::Applied { operation: None };
        assert_eq!(act(&mut access, add("ann", Some(WallMillis(5_000)))), applied);
        assert_eq!(role_of(&access, "ann", &digest, 4_999), Ok(Role::Operator));
        let expired = ApiTokenError::Expired { until: WallMillis(5_000) };
        assert_eq!(role_of(&access, "ann", &digest, 5_000), Err(expired));
        for wrong in ["", "ab", &"ab".repeat(33), &"cd".repeat(32)] {
            assert_eq!(role_of(&access, "ann", wrong, 1), Err(ApiTokenError::Unknown), "{wrong}");
        }
        assert_eq!(act(&mut access, AccessChange::Remove { name: name("ann") }), applied);
        assert_eq!(access.revision, 2);
        assert_eq!(role_of(&access, "ann", &digest, 1), Err(ApiTokenError::Unknown));
    }

    #[test]
    fn rejected_access_change_leaves_state_unchanged() {
        let mut access = AccessState::default();
        act(&mut access, add("ann", None));
        let before = access.clone();
        let rule = |reply| match reply {
            CommandReply::Rejected(Rejection::Access(rejection)) => rejection.rule().name,
            other => panic!("{other:?}"),
        };
        assert_eq!(rule(act(&mut access, add("ann", None))), "key.name-free");
        assert_eq!(
            rule(act(&mut access, AccessChange::Remove { name: name("bob") })),
            "key.exists"
        );
        let short = AccessChange::Add {
            name: name("bob"),
            role: Role::Viewer,
            digest: "key itself".to_owned(),
            until: None,
        };
        assert_eq!(rule(act(&mut access, short)), "key.digest");
        assert_eq!(act(&mut access, AccessChange::Close { closed: false }), CommandReply::Nothing);
        assert_eq!(access, before);
    }

    #[test]
    fn initial_access_never_overrides_an_operator() {
        let mut access = AccessState::default();
        let text = serde_json::to_string(&access).unwrap();
        assert!(!text.contains("opened") && !text.contains("initially"), "{text}");
        act(&mut access, AccessChange::CloseInitially);
        assert!(access.closed && access.without_audit_log().closed_initially);
        act(&mut access, AccessChange::Open);
        assert_eq!(act(&mut access, AccessChange::CloseInitially), CommandReply::Nothing);
        assert_eq!(act(&mut access, AccessChange::Open), CommandReply::Nothing);
        assert!(!access.closed && access.without_audit_log().opened);

        let mut access = AccessState::default();
        act(&mut access, AccessChange::Close { closed: true });
        assert_eq!(act(&mut access, AccessChange::CloseInitially), CommandReply::Nothing);
        assert!(!access.closed_initially);
    }

    #[test]
    fn an_invitation_is_used_once() {
        let mut access = AccessState::default();
        let node = NodeName::new("n4").unwrap();
        let admit = |digit: &str, claim: &str| AccessChange::Admit {
            node: NodeName::new("n4").unwrap(),
            digest: digit.repeat(64),
            claim: claim.to_owned(),
        };
        let invite = |digit: &str, until| AccessChange::Invite {
            node: node.clone(),
            digest: digit.repeat(64),
            until: WallMillis(until),
        };
        let rule = |reply| match reply {
            CommandReply::Rejected(Rejection::Access(rejection)) => rejection.rule().name,
            other => panic!("{other:?}"),
        };
        let applied = CommandReply::Applied { operation: None };
        assert_eq!(rule(act(&mut access, admit("a", "x"))), "node.invited");
        assert_eq!(act(&mut access, invite("a", 5_000)), applied);
        assert_eq!(rule(act(&mut access, admit("b", "x"))), "node.invited");
        assert_eq!(act(&mut access, admit("a", "x")), applied);
        // A retry after a lost response succeeds; anyone else with the join file is told that it
        // was used.
        assert_eq!(act(&mut access, admit("a", "x")), CommandReply::Nothing);
        assert_eq!(rule(act(&mut access, admit("a", "y"))), "node.invitation-unused");
        // A new join file replaces the first.
        assert_eq!(act(&mut access, invite("c", 5_000)), applied);
        assert_eq!(rule(act(&mut access, admit("a", "x"))), "node.invited");
        assert_eq!(act(&mut access, AccessChange::Uninvite { node: node.clone() }), applied);
        assert_eq!(rule(act(&mut access, admit("c", "x"))), "node.invited");
        assert_eq!(act(&mut access, invite("a", AT.0)), applied);
        assert_eq!(
            rule(act(&mut access, admit("a", "x"))),
            "node.invited",
            "the invitation has expired"
        );
    }

    #[test]
    fn standby_name_seed_survives_secret_rotation() {
        let mut access = AccessState::default();
        let change = |id, names: &str| AccessChange::ChangeSecret {
            secret: CurrentSecret { id, names: names.to_owned(), bridge: id.to_string() },
        };
        act(&mut access, change(1, "first"));
        act(&mut access, change(2, "second"));
        assert_eq!(act(&mut access, change(2, "third")), CommandReply::Nothing);
        let current = access.without_audit_log().secret.unwrap();
        assert_eq!((current.id, &*current.names, &*current.bridge), (2, "first", "2"));
    }

    #[test]
    fn audit_log_is_bounded_and_has_only_applied_changes() {
        let mut access = AccessState::default();
        let caller =
            Caller { name: "ann".to_owned(), way: CallerAuth::Key, from: "10.0.0.5".to_owned() };
        let mut note = |reply: &CommandReply| {
            super::record_audit_entry(&mut access, AT, &caller, (None, "x".to_owned()), reply);
        };
        note(&CommandReply::Nothing);
        (0..AUDIT_LOG_MAX + 3).for_each(|_| note(&CommandReply::Applied { operation: None }));
        assert_eq!(access.log.len(), AUDIT_LOG_MAX);
        assert_eq!(access.log[0].id, 3);
        assert_eq!(access.log[0].caller.to_string(), "ann (API token) from 10.0.0.5");
    }
}
