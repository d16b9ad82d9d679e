//! Waits out refusals that a healthy cluster gives for a moment: after a Raft election, while a
//! standby reconnects or catches up, and until a new control plane has raised its feature level.
//!
//! A refused request has changed nothing, and every attempt is checked again in full.

use std::time::Duration;

use quorate_pb::v1;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use crate::{CallKind, Client, Connection, Error, RETRY_BACKOFF};

/// The rules whose refusals can end without an operator's action.
pub const TRANSIENT_RULES: &[&str] = &[
    "access.all-nodes-new",
    "adopt.all-members",
    "cluster.members-silent",
    "member.counts",
    "member.others-stream",
    "operation.replay-lag",
    "operation.version",
    "reinitialise.write-quorum",
    "spec.catalogue",
    "spec.tls-reported",
    "switchover.read-quorum",
    "switchover.target",
    "switchover.target-lag",
    "switchover.target-proven",
    "switchover.target-reports",
    "switchover.target-streams",
    "zone.version",
];

/// A response in which a dry run lists the reasons for which the request would be refused.
pub(crate) trait Checked {
    fn problems(&self) -> &[v1::Check] {
        &[]
    }
}

macro_rules! with_problems {
    ($($response:ident),+) => {
        $(impl Checked for v1::$response {
            fn problems(&self) -> &[v1::Check] {
                &self.problems
            }
        })+
    };
}

with_problems!(
    AdoptClusterResponse,
    FailoverResponse,
    ReinitialiseResponse,
    RemoveClusterResponse,
    RemoveMemberResponse,
    RestartResponse,
    RestoreResponse,
    RevertUpgradeResponse,
    SwitchoverResponse
);

impl Checked for v1::CancelOperationResponse {}
impl Checked for v1::FinishUpgradeResponse {}
impl Checked for v1::PauseResponse {}
impl Checked for v1::PermitMemberResponse {}
impl Checked for v1::ReloadResponse {}
impl Checked for v1::ResumeResponse {}
impl Checked for v1::StartUpgradeResponse {}
impl Checked for v1::UpdateSpecResponse {}

/// How long a client still waits for transient refusals to end. By default it does not wait.
#[derive(Debug, Clone, Default)]
pub(crate) struct RetryBudget {
    remaining: Duration,
    on_first_wait: Option<fn(Duration, &str)>,
}

impl Client {
    /// Repeats requests and dry runs that only [`TRANSIENT_RULES`] refuse, for `total` over all
    /// calls of this client. `on_first_wait` receives that time and the reason.
    #[must_use]
    pub fn retrying_transient_refusals(
        self,
        total: Duration,
        on_first_wait: Option<fn(Duration, &str)>,
    ) -> Self {
        Self { retry_budget: RetryBudget { remaining: total, on_first_wait }, ..self }
    }

    /// Makes a call, and repeats it while it is refused for transient reasons. Each attempt has the
    /// whole call timeout, so that the last one ends with the refusal, not with an unknown outcome.
    pub(crate) async fn call_retrying<T, F, Fut>(
        &mut self,
        kind: CallKind,
        problems: fn(&T) -> &[v1::Check],
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let started = Instant::now();
            // The result is dropped before the sleep, so that `T` need not be `Send`.
            {
                let result = self.call(kind, started + self.limit, &mut call).await;
                let reason = transient_reason(result.as_ref().map(problems));
                if !reason.is_some_and(|reason| self.retry_budget.spend(started.elapsed(), reason))
                {
                    return result;
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }
}

impl RetryBudget {
    /// Accounts for a refused attempt and the backoff. Returns whether another attempt may follow.
    fn spend(&mut self, attempt: Duration, reason: &str) -> bool {
        let before = self.remaining;
        self.remaining = before.saturating_sub(attempt + RETRY_BACKOFF);
        if self.remaining.is_zero() {
            return false;
        }
        if let Some(announce) = self.on_first_wait.take() {
            announce(before, reason);
        }
        true
    }
}

/// Returns the first reason for a refusal, if all of its reasons are transient.
fn transient_reason<'a>(outcome: Result<&'a [v1::Check], &'a Error>) -> Option<&'a str> {
    let reasons: Vec<(&str, &str)> = match outcome {
        Ok(problems) => problems.iter().map(|p| (&*p.rule, &*p.message)).collect(),
        Err(Error::Refused(refusal)) => {
            refusal.infos.iter().map(|info| (&*info.rule, &*info.message)).collect()
        }
        Err(_) => return None,
    };
    let (_, first) = reasons.first()?;
    reasons.iter().all(|(rule, _)| TRANSIENT_RULES.contains(rule)).then_some(*first)
}
