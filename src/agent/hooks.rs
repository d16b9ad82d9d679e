//! Schedules the operator's hook programs when the member's role changes.
//!
//! Hooks run in their own task, one at a time. Of the changes that occur meanwhile, only the newest
//! is reported afterwards. The exception is the end of a reported primary, which is reported first.
//! Only a promotion waits for a hook, and for a bounded time. Fencing, renewals, closing an epoch
//! and shutdown never do.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::plan::PROMOTION_DEADLINE;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::{BootTime, Epoch};

use crate::driver::Database;
use crate::shared::MemberContext;

/// Interval between checks for a change of the member's role that must be reported to a hook.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time that a promotion waits for a hook. The promotion itself needs the rest of its
/// deadline.
pub const BEFORE_PROMOTION_TIMEOUT_MAX: Duration = Duration::from_secs(20);
const _: () = assert!(BEFORE_PROMOTION_TIMEOUT_MAX.as_secs() * 3 <= PROMOTION_DEADLINE.as_secs());

/// Event that triggers a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The hook that runs after the member's role has changed.
    RoleChange,
    /// The hook that runs before the member is promoted.
    BeforePromotion,
    /// The hook that runs once the member that created the cluster's first data directory is open
    /// for writes.
    AfterBootstrap,
}

impl Hook {
    /// Returns the hook's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Hook::RoleChange => "on_role_change",
            Hook::BeforePromotion => "before_promotion",
            Hook::AfterBootstrap => "after_bootstrap",
        }
    }
}

/// Member role as reported to hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookRole {
    /// A primary that is open for writes.
    Primary,
    /// A standby that follows a primary.
    Standby,
    /// A primary whose lease expired and whose processes were killed.
    Fenced,
    /// PostgreSQL is not running, or was stopped.
    Stopped,
}

impl fmt::Display for HookRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HookRole::Primary => "primary",
            HookRole::Standby => "standby",
            HookRole::Fenced => "fenced",
            HookRole::Stopped => "stopped",
        })
    }
}

/// One invocation of a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookCall {
    /// Tells the role change hook the member's new role and its epoch.
    RoleChange(HookRole, Epoch),
    /// The member is about to be promoted to this epoch.
    BeforePromotion(Epoch),
    /// The cluster's first primary accepts writes.
    AfterBootstrap,
}

impl HookCall {
    pub fn hook(&self) -> Hook {
        match self {
            HookCall::RoleChange(..) => Hook::RoleChange,
            HookCall::BeforePromotion(_) => Hook::BeforePromotion,
            HookCall::AfterBootstrap => Hook::AfterBootstrap,
        }
    }
}

impl fmt::Display for HookCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.hook().name();
        match self {
            HookCall::RoleChange(role, epoch) => {
                write!(f, "hook {name} ({role}, timeline {epoch})")
            }
            HookCall::BeforePromotion(epoch) => write!(f, "hook {name} (timeline {epoch})"),
            HookCall::AfterBootstrap => write!(f, "hook {name}"),
        }
    }
}

/// Runs the hook programs that the operator has configured for a member.
pub trait Hooks: fmt::Debug + Send + Sync + 'static {
    /// Returns whether this hook is configured.
    fn has(&self, hook: Hook) -> bool;

    /// Returns whether the member abandons its promotion, and the epoch granted for it, if
    /// [`Hook::BeforePromotion`] fails.
    fn is_required(&self) -> bool;

    /// Runs a hook with a timeout. Dropping the future kills all of its processes. The error is
    /// safe to show to anyone: it contains none of the hook's output.
    fn run(&self, call: HookCall) -> Boxed<'static, Result<(), String>>;
}

/// Implementation with no hooks configured.
#[derive(Debug, Clone, Copy)]
pub struct NoHooks;

impl Hooks for NoHooks {
    fn has(&self, _: Hook) -> bool {
        false
    }

    fn is_required(&self) -> bool {
        false
    }

    fn run(&self, _: HookCall) -> Boxed<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns the role to report to hooks when this member stops being primary: stopped if its lease
/// is still valid, otherwise fenced.
pub(super) fn final_role(
    epoch: Epoch,
    lease: Option<HolderLease>,
    now: BootTime,
) -> (HookRole, Epoch) {
    let leased = lease.is_some_and(|l| l.may_write(epoch, now));
    (if leased { HookRole::Stopped } else { HookRole::Fenced }, epoch)
}

/// Tracks the member's current role and which role changes the operator's hook program has been
/// told of.
#[derive(Debug, Clone, Copy, Default)]
struct RoleTracker {
    newest: Option<(HookRole, Epoch)>,
    /// Role (stopped or fenced) with which this member's last epoch as primary ended. Kept because
    /// the member may reach a new role before the next check.
    ended: Option<(HookRole, Epoch)>,
    reported: Option<(HookRole, Epoch)>,
}

impl RoleTracker {
    /// Updates the role from the process state. A member in transition keeps its previous role.
    fn observe(&mut self, process: &ProcessState, ended: Option<(HookRole, Epoch)>) {
        self.ended = ended;
        let next = match (process, self.newest) {
            (ProcessState::Primary { epoch, writes_open: true, .. }, _) => {
                (HookRole::Primary, *epoch)
            }
            (ProcessState::Following { epoch, .. }, _) => (HookRole::Standby, *epoch),
            (ProcessState::Exiting | ProcessState::Down, Some((HookRole::Primary, epoch))) => {
                ended.filter(|(_, e)| *e == epoch).unwrap_or((HookRole::Stopped, epoch))
            }
            (ProcessState::Exiting | ProcessState::Down, Some((HookRole::Standby, epoch))) => {
                (HookRole::Stopped, epoch)
            }
            _ => return,
        };
        self.newest = Some(next);
    }

    /// Returns the next role to report to the role change hook, if any, and marks it as reported.
    fn next_to_report(&mut self) -> Option<(HookRole, Epoch)> {
        let unreported = match (self.reported, self.ended) {
            (Some((HookRole::Primary, reported)), Some((_, ended))) if reported == ended => {
                self.ended
            }
            _ => self.newest.filter(|newest| Some(*newest) != self.reported),
        };
        self.reported = unreported.or(self.reported);
        unreported
    }
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let hooks = shared.database.hooks();
    let mut tracker = RoleTracker::default();
    let mut running: Option<(HookCall, Boxed<'static, Result<(), String>>)> = None;
    loop {
        let bootstrapped = {
            let inner = shared.lock();
            if inner.loaded {
                tracker.observe(&inner.process, inner.epoch_memory.role_ended);
            }
            inner.record.bootstrap_hook && !inner.epoch_memory.bootstrap_hook_ran
        };
        if running.is_none() {
            let primary = matches!(tracker.newest, Some((HookRole::Primary, _)));
            let call = if bootstrapped && primary {
                shared.lock().epoch_memory.bootstrap_hook_ran = true;
                Some(HookCall::AfterBootstrap)
            } else {
                tracker.next_to_report().map(|(role, epoch)| HookCall::RoleChange(role, epoch))
            };
            running = call.filter(|c| hooks.has(c.hook())).map(|call| (call, hooks.run(call)));
        }
        let ended = match &mut running {
            None => {
                RT::sleep(shared.clock.until_tick(POLL_INTERVAL)).await;
                None
            }
            Some((call, run)) => {
                let ended = runtime::first_of(vec![
                    Box::pin(async { Some(run.await) }) as Boxed<'_, _>,
                    Box::pin(async {
                        RT::sleep(shared.clock.until_tick(POLL_INTERVAL)).await;
                        None
                    }),
                ]);
                ended.await.map(|outcome| (*call, outcome))
            }
        };
        if let Some((call, outcome)) = ended {
            running = None;
            shared.record_hook_outcome(call, &outcome);
            if call == HookCall::AfterBootstrap {
                shared.bootstrap_hook_ended(&outcome);
            }
        }
    }
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Returns whether the operator has configured any of the hook programs that the background
    /// hook task runs.
    pub(super) fn has_hooks(&self) -> bool {
        let hooks = self.database.hooks();
        hooks.has(Hook::RoleChange) || hooks.has(Hook::AfterBootstrap)
    }

    /// Records a hook's outcome in the event history.
    pub(super) fn record_hook_outcome(&self, call: HookCall, outcome: &Result<(), String>) {
        match outcome {
            Ok(()) => self.notice(NoticeCode::HookRan, format!("{call} succeeded")),
            Err(reason) => self.notice(NoticeCode::HookFailed, format!("{call} failed: {reason}")),
        }
    }

    fn bootstrap_hook_ended(&self, outcome: &Result<(), String>) {
        match outcome {
            Ok(()) => {
                self.lock().epoch_memory.bootstrap_hook_done = true;
                self.set_alarms(&[AlarmCode::BootstrapHook], Vec::new());
                self.wake.notify_one();
            }
            Err(reason) => {
                let text = format!(
                    "hook after_bootstrap failed: {reason}; see `hactl logs` for its output, \
                     then fix the hook or remove it from the node's configuration, and restart \
                     hanode, which runs it again"
                );
                self.raise_alarm(Alarm::new(AlarmCode::BootstrapHook, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::protocol::lease::LeaseTiming;

    use super::*;

    const EPOCH: Epoch = Epoch(3);

    fn primary(writes_open: bool) -> ProcessState {
        ProcessState::Primary { epoch: EPOCH, promoted: true, confirmed: None, writes_open }
    }

    fn following(epoch: Epoch) -> ProcessState {
        ProcessState::Following { epoch, address: String::new() }
    }

    fn role_after(observations: &[&ProcessState]) -> Option<(HookRole, Epoch)> {
        let mut tracker = RoleTracker::default();
        observations.iter().for_each(|process| tracker.observe(process, None));
        tracker.newest
    }

    /// Returns the roles that the role change hook is told for a sequence of process states,
    /// assuming that hooks finish at once.
    fn reported_roles(
        observations: &[(&ProcessState, Option<(HookRole, Epoch)>)],
    ) -> Vec<(HookRole, Epoch)> {
        let mut tracker = RoleTracker::default();
        let mut reported = Vec::new();
        for (process, ended) in observations {
            tracker.observe(process, *ended);
            reported.extend(std::iter::from_fn(|| tracker.next_to_report()));
        }
        reported
    }

    #[test]
    fn roles_are_reported_once_reached() {
        let following = following(EPOCH);
        assert_eq!(role_after(&[&ProcessState::Down]), None);
        assert_eq!(role_after(&[&primary(false)]), None);
        assert_eq!(role_after(&[&primary(true)]), Some((HookRole::Primary, EPOCH)));
        assert_eq!(role_after(&[&following]), Some((HookRole::Standby, EPOCH)));
        // During promotion it keeps its previous role.
        let sealed = ProcessState::Sealed { promise: Epoch(4), position: None };
        let promoting = [&following, &sealed, &primary(false)];
        assert_eq!(role_after(&promoting), Some((HookRole::Standby, EPOCH)));
        assert_eq!(
            role_after(&[&following, &ProcessState::Down]),
            Some((HookRole::Stopped, EPOCH))
        );
    }

    #[test]
    fn a_primary_that_outlived_its_lease_was_fenced() {
        let start = BootTime::from_nanos(1_000_000_000);
        let lease = Some(HolderLease::from_renewal(EPOCH, start, &LeaseTiming::default()));
        let after = |ms| final_role(EPOCH, lease, start.plus(Duration::from_millis(ms)));
        assert_eq!(after(100), (HookRole::Stopped, EPOCH));
        assert_eq!(after(60_000), (HookRole::Fenced, EPOCH));
        assert_eq!(final_role(EPOCH, None, start), (HookRole::Fenced, EPOCH));
        let (open, fenced) = (primary(true), Some((HookRole::Fenced, EPOCH)));
        let roles = reported_roles(&[
            (&open, None),
            (&ProcessState::Exiting, fenced),
            (&ProcessState::Down, fenced),
        ]);
        assert_eq!(roles, [(HookRole::Primary, EPOCH), (HookRole::Fenced, EPOCH)]);
    }

    #[test]
    fn end_of_primary_is_reported_before_next_role() {
        let (open, standby) = (primary(true), following(Epoch(4)));
        let stopped = Some((HookRole::Stopped, EPOCH));
        let roles = reported_roles(&[(&open, None), (&standby, stopped), (&standby, stopped)]);
        assert_eq!(
            roles,
            [(HookRole::Primary, EPOCH), (HookRole::Stopped, EPOCH), (HookRole::Standby, Epoch(4))]
        );
        // If it was never reported as primary, only its current role is reported.
        assert_eq!(reported_roles(&[(&standby, stopped)]), [(HookRole::Standby, Epoch(4))]);
    }
}
