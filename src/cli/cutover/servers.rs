//! The superuser's sessions on the servers of a source, with this node's credentials.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, MemberConfig, NodeSecrets};
use quorate_pb::v1;
use quorate_postgres::auth::credentials::Credentials;
use quorate_postgres::auth::internal_roles::LoginDatabaseState;
use quorate_postgres::source::{LoginPolicy, ServerState, SourceSession, access};
use quorate_postgres::sql::connection;
use tokio::time::{Instant, sleep};

use super::side::{CutoverSide, POLL_INTERVAL, parse_address};
use crate::failure::Failure;

const LOGIN_HINT: &str = "the server must admit the superuser postgres from this host by \
    scram-sha-256, with the password in superuser_password_file of the [[member]] section; for md5 or \
    trust, give `hactl cluster follow` --allow-unverified-login";
/// Time that the servers of a source get to restart after its demotion.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// Key in `SourceConfig.manager` that records `--allow-unverified-login`.
pub(super) const UNVERIFIED_KEY: &str = "unverified login";

impl From<connection::Error> for Failure {
    fn from(error: connection::Error) -> Self {
        Self::refused(error.to_string(), "")
    }
}

/// The cluster's member on this node.
pub(super) struct LocalMember {
    pub config: MemberConfig,
    pub credentials: Credentials,
    /// The members with which the node's file starts the cluster.
    pub bootstrap_members: Vec<String>,
    /// Path of the node's file.
    pub file: PathBuf,
    requires_tls: bool,
    pub allows_unverified: bool,
}

impl LocalMember {
    pub fn load(file: &Path, side: &CutoverSide) -> Result<Self, Failure> {
        let unusable = |why: &dyn std::fmt::Display| {
            Failure::refused(why.to_string(), "run this as root on a node of the cluster")
        };
        let node = Config::load(file).map_err(|e| unusable(&e))?;
        let member = node.members.iter().find(|member| member.cluster.as_str() == side.name());
        let member = member.ok_or_else(|| unusable(&"this node has no member of the cluster"))?;
        let secret = NodeSecrets::load(&node).map_err(|e| unusable(&e))?.active;
        let spec = node.clusters.get(&member.cluster);
        let listed = spec.into_iter().flat_map(|spec| &spec.bootstrap_members);
        Ok(Self {
            credentials: quorate_driver::credentials(&node, member, &secret)
                .map_err(|e| unusable(&e))?,
            config: member.clone(),
            bootstrap_members: listed.map(ToString::to_string).collect(),
            file: file.to_owned(),
            allows_unverified: side.config().manager.contains_key(UNVERIFIED_KEY),
            requires_tls: match side.source().config {
                Some(config) => config.encryption_required,
                None => spec.is_some_and(|spec| spec.encryption_required),
            },
        })
    }

    pub async fn connect(&self, address: &str) -> Result<Server, Failure> {
        self.try_connect(address).await?.map_err(|error| login_failure(address, &error))
    }

    /// The outer error is that of an invalid address.
    async fn try_connect(
        &self,
        address: &str,
    ) -> Result<Result<Server, connection::Error>, Failure> {
        let policy = match (self.requires_tls, self.allows_unverified) {
            (true, _) => LoginPolicy::Encrypted,
            (false, false) => LoginPolicy::Scram,
            (false, true) => LoginPolicy::Unverified,
        };
        let address = parse_address(address)?;
        let open = async {
            let session =
                Arc::new(SourceSession::open(&address, &self.credentials.superuser, policy).await?);
            Ok(Server { state: session.state().await?, session })
        };
        Ok(open.await)
    }
}

fn login_failure(address: &str, error: &connection::Error) -> Failure {
    // The SQLSTATEs invalid_catalog_name and object_not_in_prerequisite_state.
    let problem = match error {
        connection::Error::Server { code, .. } if code == "3D000" => {
            LoginDatabaseState::Missing.import_problem()
        }
        connection::Error::Server { code, .. } if code == "55000" => {
            LoginDatabaseState::Closed.import_problem()
        }
        _ => None,
    };
    let reason = problem.map_or_else(|| error.to_string(), str::to_owned);
    Failure::refused(format!("{address}: {reason}"), LOGIN_HINT)
}

/// A server that has answered.
pub(super) struct Server {
    pub session: Arc<SourceSession>,
    pub state: ServerState,
}

/// The servers of a source.
pub(super) struct Servers {
    pub reached: Vec<Server>,
    /// Why each other server did not answer.
    pub errors: Vec<String>,
    /// Those of the errors that PostgreSQL has sent. Such a server is running, in an unknown role.
    pub rejections: Vec<String>,
}

impl Servers {
    /// Fails unless the servers that answer have the cluster's data, and at most one is a primary.
    pub async fn connect(
        local: &LocalMember,
        side: &CutoverSide,
        addresses: &[String],
    ) -> Result<Self, Failure> {
        let mut all = Self { reached: Vec::new(), errors: Vec::new(), rejections: Vec::new() };
        let mut expected = Some(side.status.system_id.clone()).filter(|id| !id.is_empty());
        for address in addresses {
            let server = match local.try_connect(address).await? {
                Ok(server) => server,
                Err(error) => {
                    let text = login_failure(address, &error).summary();
                    all.rejections.extend(error.is_from_server().then(|| text.clone()));
                    all.errors.push(text);
                    continue;
                }
            };
            let found = server.state.system_id.to_string();
            let expected = expected.get_or_insert_with(|| found.clone());
            if found != *expected {
                return Err(Failure::refused(
                    format!("{address} has system identifier {found}, expected {expected}"),
                    "list only servers of one cluster; new nodes need `hactl init --follow`",
                ));
            }
            if let Some(other) = all.primary().filter(|_| server.state.is_primary) {
                let message = format!("both {} and {address} are primaries", other.session.address);
                return Err(Failure::refused(message, "list each server once, or stop one"));
            }
            all.reached.push(server);
        }
        Ok(all)
    }

    /// Connects to all servers of the source. If it has no primary, they get time to restart.
    pub async fn connect_all(local: &LocalMember, side: &CutoverSide) -> Result<Self, Failure> {
        let deadline = Instant::now() + RESTART_TIMEOUT.min(side.timeout);
        loop {
            let all = Self::connect(local, side, &side.config().addresses).await?;
            if all.errors.is_empty() || all.primary().is_some() || Instant::now() > deadline {
                return Ok(all);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub fn primary(&self) -> Option<&Server> {
        self.reached.iter().find(|server| server.state.is_primary)
    }

    pub fn require_all(&self) -> Result<(), Failure> {
        match self.errors.is_empty() {
            true => Ok(()),
            false => Err(Failure::refused(self.errors.join("; "), LOGIN_HINT)),
        }
    }

    /// Adds the members' rules wherever they are missing, and returns them.
    pub async fn admit(
        &self,
        side: &CutoverSide,
        config: &v1::SourceConfig,
    ) -> Result<Vec<String>, Failure> {
        let ips = side.member_ips().await?;
        let rules = access::member_rules(&config.user, &ips, config.encryption_required);
        for Server { session, .. } in &self.reached {
            session.prepend_rules(&rules).await.map_err(|error| {
                Failure::refused(
                    format!("could not change pg_hba.conf of {}: {error}", session.address),
                    format!("put these lines at its start, and reload:\n{}", rules.join("\n")),
                )
            })?;
        }
        Ok(rules)
    }
}
