//! Converts API tokens, access settings and the audit log to protobuf.

use quorate_domain::state::access::{AccessState, NodeEncryption, Role};
use quorate_domain::state::stored_text;
use quorate_pb::v1;

/// Converts the committed access state. `plain` lists the nodes whose connections with the leader
/// are unencrypted.
pub fn access(access: &AccessState, plain: Vec<String>) -> v1::GetAccessResponse {
    let keys = access.keys.iter().map(|(name, key)| v1::AccessKey {
        name: name.to_string(),
        role: role(key.role).into(),
        until_unix_ms: key.until.map_or(0, |at| at.0),
        made_unix_ms: key.made_at.0,
    });
    let log = access.log.iter().map(|entry| v1::AccessEntry {
        id: entry.id,
        at_unix_ms: entry.at.0,
        caller: entry.caller.to_string(),
        cluster: entry.cluster.as_ref().map(ToString::to_string).unwrap_or_default(),
        text: stored_text::audit_entry(&entry.what),
    });
    let encryption = match access.encryption {
        NodeEncryption::Automatic => v1::Encryption::Automatic,
        NodeEncryption::Required => v1::Encryption::Required,
        NodeEncryption::Optional => v1::Encryption::Optional,
    };
    v1::GetAccessResponse {
        closed: access.closed,
        encryption: encryption.into(),
        keys: keys.collect(),
        log: log.collect(),
        plain,
        ..Default::default()
    }
}

fn role(role: Role) -> v1::AccessRole {
    match role {
        Role::Viewer => v1::AccessRole::Viewer,
        Role::Operator => v1::AccessRole::Operator,
        Role::Admin => v1::AccessRole::Admin,
    }
}
