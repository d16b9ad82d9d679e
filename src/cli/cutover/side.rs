//! One cluster's side of a cutover: its status, and the steps that its control plane takes.

use std::net::IpAddr;
use std::time::Duration;

use quorate_api::convert;
use quorate_client::{Client, Connection, Error};
use quorate_config::Address;
use quorate_domain::state::ClusterSpec;
use quorate_pb::v1::{self, SourceStage};
use tokio::time::{Instant, sleep, timeout};

use crate::CommandContext;
use crate::failure::Failure;
use crate::operate::switchover::requested_by;
use crate::render::output::Format;
use crate::render::progress::Progress;

/// The rule of a refusal that ends when replay has caught up.
pub(super) const LAG_RULE: &str = "source.lag";

/// Waits begin with the short interval, because clients may be paused.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A cluster and the client of its control plane.
pub(super) struct CutoverSide {
    pub client: Client,
    pub control_plane: String,
    /// The status as of the last [`CutoverSide::refresh`].
    pub status: v1::Cluster,
    pub format: Format,
    /// Limit of each wait.
    pub timeout: Duration,
}

impl CutoverSide {
    pub async fn open(context: &mut CommandContext, name: Option<&str>) -> Result<Self, Failure> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => context.cluster().await?,
        };
        Self::connect(context.client.clone(), name, context).await
    }

    pub async fn connect(
        client: Client,
        name: String,
        context: &CommandContext,
    ) -> Result<Self, Failure> {
        let status = v1::Cluster { name, ..Default::default() };
        let (format, timeout) = (context.format, context.timeout);
        let mut side = Self { client, control_plane: String::new(), status, format, timeout };
        side.refresh().await?;
        Ok(side)
    }

    pub async fn refresh(&mut self) -> Result<(), Failure> {
        let mut status = self.client.status(&self.status.name).await?;
        let missing = || Failure::refused(format!("there is no cluster {}", self.name()), "");
        self.status = status.clusters.pop().ok_or_else(missing)?;
        self.control_plane = status.control_plane;
        Ok(())
    }

    pub fn name(&self) -> &str {
        &self.status.name
    }

    pub fn source(&self) -> v1::Source {
        self.status.source.clone().unwrap_or_default()
    }

    pub fn has_writable_source(&self) -> bool {
        self.source().servers.iter().any(|server| server.is_primary)
    }

    pub fn config(&self) -> v1::SourceConfig {
        self.source().config.unwrap_or_default()
    }

    pub fn stage(&self) -> SourceStage {
        self.source().stage()
    }

    /// Whether the server at a member's address is still one of the source's.
    pub fn is_sources(&self, member: &v1::Member) -> bool {
        self.config().addresses.contains(&member.address)
    }

    /// Returns the members whose servers Quorate runs.
    pub fn own_members(&self) -> impl Iterator<Item = &v1::Member> {
        self.status.members.iter().filter(|member| !self.is_sources(member))
    }

    pub fn member_addresses(&self) -> Vec<String> {
        self.own_members().map(|member| member.address.clone()).collect()
    }

    pub fn own_addresses(&self) -> Result<Vec<Address>, Failure> {
        self.own_members().map(|member| parse_address(&member.address)).collect()
    }

    pub fn primary(&self) -> Option<&v1::Member> {
        self.status.members.iter().find(|member| member.name == self.status.primary)
    }

    /// Resolves the members' hosts, because a name in `pg_hba.conf` needs reverse DNS.
    pub async fn member_ips(&self) -> Result<Vec<IpAddr>, Failure> {
        let mut all = Vec::new();
        for v1::Member { address, .. } in &self.status.members {
            let Ok(Ok(found)) =
                timeout(crate::READ_TIMEOUT, tokio::net::lookup_host(address)).await
            else {
                return Err(Failure::refused(format!("could not resolve {address}"), ""));
            };
            all.extend(found.map(|address| address.ip()));
        }
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// Returns a request that is valid only as long as the last status is.
    pub fn request(&self, action: v1::SourceAction) -> v1::ChangeSourceRequest {
        v1::ChangeSourceRequest {
            cluster: self.status.name.clone(),
            expect_round: self.source().round,
            action: action.into(),
            requested_by: requested_by(),
            ..Default::default()
        }
    }

    /// Requests a step, and returns the round that it began.
    pub async fn send(&mut self, request: v1::ChangeSourceRequest) -> Result<u64, Failure> {
        // A hold returns only once the proxies have drained.
        let limit = crate::READ_TIMEOUT + Duration::from_millis(request.timeout_ms / 2);
        Ok(self.client.clone().with_limit(limit).change_source(request).await?.round)
    }

    /// Requests a step across a change of the Raft leader. It names its round, so it is safe to repeat.
    pub async fn send_with_retries(
        &mut self,
        request: v1::ChangeSourceRequest,
    ) -> Result<(), Failure> {
        for _ in 0..2 {
            if self.send(request.clone()).await.is_ok() {
                return Ok(());
            }
            // A read waits for the next Raft leader.
            _ = self.refresh().await;
        }
        self.send(request).await.map(drop)
    }

    /// Fails if the round has ended, as it does while a command is suspended.
    pub async fn require_round(&mut self, round: u64) -> Result<(), Failure> {
        self.refresh().await?;
        match self.source().round == round {
            true => Ok(()),
            false => Err(Failure::refused(
                "the cutover has timed out, or another one has intervened",
                "see `hactl status`",
            )),
        }
    }

    /// Waits until the control plane would accept a step, such as for replay to catch up. The status
    /// is then the one for which it did.
    pub async fn await_ready(&mut self, request: &v1::ChangeSourceRequest) -> Result<(), Failure> {
        let (started, mut progress) = (Instant::now(), Progress::new(self.format));
        loop {
            self.refresh().await?;
            let expect_round = self.source().round;
            let mut check =
                v1::ChangeSourceRequest { expect_round, dry_run: true, ..request.clone() };
            // Replay lag is measured against the source's primary.
            let primary = self.source().servers.into_iter().find(|server| server.is_primary);
            if let Some(primary) = primary.filter(|_| check.action() == v1::SourceAction::Hold) {
                (check.lsn, check.timeline) = (primary.lsn, primary.timeline);
            }
            match self.send(check).await {
                Err(Failure::Client(Error::Refused(refusal)))
                    if refusal
                        .infos
                        .iter()
                        .any(|info| matches!(&*info.rule, LAG_RULE | "source.round"))
                        && !request.dry_run
                        && started.elapsed() < self.timeout =>
                {
                    progress.show(&format!("waiting: {}", refusal.message));
                }
                result => return result.map(drop),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the status, across changes of the Raft leader, until `is_done`.
    pub async fn wait_for(
        &mut self,
        what: &str,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<(), Failure> {
        let (started, mut progress) = (Instant::now(), Progress::new(self.format));
        loop {
            progress.show(&format!("waiting for {what}"));
            match self.refresh().await {
                Ok(()) if is_done(self) => return Ok(()),
                Ok(()) | Err(Failure::Client(Error::NoLeader(_) | Error::Unreachable(_))) => {}
                Err(failure) => return Err(failure),
            }
            if started.elapsed() > self.timeout {
                let hint = "see `hactl status`, and run the command again";
                return Err(Failure::refused(format!("timed out waiting for {what}"), hint));
            }
            sleep((started.elapsed() / 50).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL)).await;
        }
    }

    /// Returns the cluster configuration and its revision.
    pub async fn spec(&mut self) -> Result<(ClusterSpec, u64), Failure> {
        let request = v1::GetSpecRequest { cluster: self.status.name.clone(), revision: 0 };
        let call = |mut c: Connection, request| async move { c.get_spec(request).await };
        let response = self.client.ask(true, &request, call).await?;
        let members = self.status.members.iter().filter_map(|member| member.name.parse().ok());
        let base = ClusterSpec::new(members.collect());
        let spec = convert::spec_from(response.spec.unwrap_or_default(), &base)
            .map_err(|(field, ..)| Failure::refused(format!("invalid {field}"), "upgrade hactl"))?;
        Ok((spec, response.current_revision))
    }

    /// Replaces revision `expect_revision` of the cluster configuration, if `spec` differs from it.
    pub async fn update_spec(
        &mut self,
        spec: &ClusterSpec,
        expect_revision: u64,
    ) -> Result<(), Failure> {
        let request = v1::UpdateSpecRequest {
            cluster: self.status.name.clone(),
            expect_revision,
            spec: Some(convert::spec(spec)),
            dry_run: true,
            requested_by: requested_by(),
            // A server runs with these values, and no member may be running to check them.
            no_validate: true,
        };
        if !self.client.update_spec(request.clone()).await?.changes.is_empty() {
            self.client.update_spec(v1::UpdateSpecRequest { dry_run: false, ..request }).await?;
        }
        Ok(())
    }
}

/// Parses `HOST:PORT`, or a host with PostgreSQL's default port.
pub(super) fn parse_address(text: &str) -> Result<Address, Failure> {
    let parsed = text.parse::<Address>().or_else(|e| format!("{text}:5432").parse().or(Err(e)));
    parsed.map_err(|error| Failure::Usage(format!("invalid address {text:?}: {error}")))
}
