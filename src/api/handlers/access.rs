//! API calls that manage API tokens, authentication and encryption between nodes.

use quorate_domain::rule::Rule;
use quorate_domain::state::access::{AccessChange, AccessCommand, NodeEncryption, Role};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::{CommandReply, rule};
use quorate_pb::v1;
use quorate_types::{KeyName, WallMillis};

use crate::error::Error;
use crate::handlers::operations::{Operations, PROPOSAL_TIMEOUT};
use crate::timer::with_timeout;
use crate::{auth, convert};

/// Reason for refusing a change to API tokens, authentication or encryption, other than a rejection
/// by the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// A node runs an older version without API token support, which would accept every caller or
    /// apply only part of the committed state.
    #[error("a node runs an older version that does not support this feature")]
    OutdatedNodes,
    /// Requiring encryption would lock out nodes that have recently communicated in clear text.
    #[error(
        "these nodes used unencrypted connections in the last ten minutes and would be locked \
         out: {}",
        .nodes.join(", ")
    )]
    PlaintextNodes {
        /// The nodes that have recently communicated in clear text, as the leader knows them.
        nodes: Vec<String>,
    },
}

impl AccessError {
    /// Returns the rule, a machine-readable error code, for this refused access change.
    pub fn rule(&self) -> Rule {
        match self {
            Self::OutdatedNodes => rule!("access.all-nodes-new"),
            Self::PlaintextNodes { .. } => rule!("access.nodes-encrypt"),
        }
    }
}

impl Operations {
    pub(crate) async fn access(&self) -> Result<v1::GetAccessResponse, Error> {
        let state = self.confirmed_state().await?;
        let secret_waits_for = self.source.new_secret_waits_for();
        let now = self.source.wall();
        let invited = state.access.invitations.iter();
        let invited =
            invited.filter(|(_, invitation)| invitation.used.is_none() && now < invitation.until);
        let view = self.source.view();
        Ok(v1::GetAccessResponse {
            closed: view.is_api_closed(),
            closed_initially: view.is_closed_initially(),
            https_authority: self.source.https_authority(),
            invited_nodes: invited.map(|(node, _)| node.to_string()).collect(),
            secret_changes: secret_waits_for.is_some(),
            secret_waits_for: secret_waits_for.unwrap_or_default(),
            ..convert::access(&state.access, self.source.plaintext_nodes())
        })
    }

    pub(crate) async fn add_key(
        &self,
        request: v1::AddKeyRequest,
    ) -> Result<v1::AddKeyResponse, Error> {
        let name = parse_token_name(&request.name)?;
        let role = match request.role() {
            v1::AccessRole::Viewer => Role::Viewer,
            v1::AccessRole::Operator => Role::Operator,
            v1::AccessRole::Admin => Role::Admin,
            v1::AccessRole::Unspecified => {
                let problem = "must be viewer, operator or admin".to_owned();
                return Err(Error::Field { field: "role", value: String::new(), problem });
            }
        };
        let now = self.source.wall();
        let until = match request.expires_in_ms {
            0 => None,
            ms => Some(WallMillis(now.0.saturating_add(ms))),
        };
        let (key, digest) = auth::new_api_token(&name, random_secret()?);
        self.change_access(AccessChange::Add { name, role, digest, until }).await?;
        let view = self.source.view();
        Ok(v1::AddKeyResponse {
            key,
            authority: self.source.authority(),
            endpoints: view.controllers.iter().map(|c| c.address.clone()).collect(),
            control_plane: view.control_plane.clone(),
        })
    }

    pub(crate) async fn remove_key(&self, request: v1::RemoveKeyRequest) -> Result<(), Error> {
        self.change_access(AccessChange::Remove { name: parse_token_name(&request.name)? }).await
    }

    pub(crate) async fn set_access(&self, request: v1::SetAccessRequest) -> Result<(), Error> {
        let encryption = match request.encryption() {
            v1::Encryption::Unspecified => None,
            v1::Encryption::Automatic => Some(NodeEncryption::Automatic),
            v1::Encryption::Optional => Some(NodeEncryption::Optional),
            v1::Encryption::Required => {
                self.confirmed_state().await?;
                let nodes = self.source.plaintext_nodes();
                if !nodes.is_empty() {
                    return Err(AccessError::PlaintextNodes { nodes }.into());
                }
                Some(NodeEncryption::Required)
            }
        };
        let closing = match request.closed {
            Some(closed) => Some(self.close_or_open(closed, request.initial).await?),
            None => None,
        };
        if let Some(encryption) = encryption {
            self.change_access(AccessChange::Encrypt { encryption }).await?;
        }
        match closing {
            Some(change) => self.change_access(change).await,
            None => Ok(()),
        }
    }

    /// Chooses the command that closes or opens the API, as far as all nodes understand it.
    async fn close_or_open(&self, closed: bool, initial: bool) -> Result<AccessChange, Error> {
        let is_supported = self.confirmed_state().await?.level >= FeatureLevel::THIRD;
        match (closed, initial) {
            (true, false) => Ok(AccessChange::Close { closed }),
            (true, true) if is_supported => Ok(AccessChange::CloseInitially),
            (false, _) if is_supported => Ok(AccessChange::Open),
            (false, _) if !self.source.view().local_access.starts_closed => {
                Ok(AccessChange::Close { closed })
            }
            _ => Err(AccessError::OutdatedNodes.into()),
        }
    }

    pub(crate) async fn change_access(&self, access: AccessChange) -> Result<(), Error> {
        if self.confirmed_state().await?.level < FeatureLevel::SECOND {
            return Err(AccessError::OutdatedNodes.into());
        }
        let command = AccessCommand { access_at: self.source.wall(), access };
        match with_timeout(PROPOSAL_TIMEOUT, self.source.propose_access(command)).await {
            None => Err(Error::UnknownOutcome),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(CommandReply::Rejected(rejection))) => Err(rejection.into()),
            Some(Ok(CommandReply::Applied { .. } | CommandReply::Nothing)) => Ok(()),
        }
    }
}

/// Returns 32 cryptographically secure random bytes.
pub(crate) fn random_secret() -> Result<[u8; 32], Error> {
    let mut bytes = [0; 32];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => {
            Err(Error::Unavailable { why: format!("could not generate random bytes: {error}") })
        }
    }
}

fn parse_token_name(name: &str) -> Result<KeyName, Error> {
    KeyName::new(name).map_err(|e| crate::request::field_error("name", e))
}
