//! Schedules the operator's hook programs when the member's role changes.
//!
//! Hooks run in their own task, one at a time. Of the changes that occur meanwhile, only the newest
//! is reported afterwards. The exception is the end of a reported primary, which is reported first.
//! Only a promotion waits for a hook, and for a bounded time. Fencing, renewals, closing an epoch
//! and shutdown never do.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::lease::HolderLease;
use quorate_domain::plan::PROMOTION_DEADLINE;
use quorate_domain::reconcile::Process;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::{BootTime, Epoch};

use crate::driver::Database;
use crate::shared::Shared;

/// Interval between checks of the member's role.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Maximum time that a promotion waits for a hook. The promotion itself needs the rest of its
/// deadline.
pub const BEFORE_PROMOTION_MAX: Duration = Duration::from_secs(20);
const _: () = assert!(BEFORE_PROMOTION_MAX.as_secs() * 3 <= PROMOTION_DEADLINE.as_secs());

/// Event that triggers a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// After the member's role has changed.
    RoleChange,
    /// Before the member is promoted.
    BeforePromotion,
    /// Once the member that created the first data directory is open for writes.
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
pub enum Role {
    /// Open for writes.
    Primary,
    /// Following a primary.
    Standby,
    /// A primary whose lease expired and whose processes were killed.
    Fenced,
    /// Not running, or stopped.
    Stopped,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Primary => "primary",
            Role::Standby => "standby",
            Role::Fenced => "fenced",
            Role::Stopped => "stopped",
        })
    }
}

/// One invocation of a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// The member now has this role.
    RoleChange(Role, Epoch),
    /// The member is about to be promoted to this epoch.
    BeforePromotion(Epoch),
    /// The cluster's first primary accepts writes.
    AfterBootstrap,
}

impl Call {
    pub fn hook(&self) -> Hook {
        match self {
            Call::RoleChange(..) => Hook::RoleChange,
            Call::BeforePromotion(_) => Hook::BeforePromotion,
            Call::AfterBootstrap => Hook::AfterBootstrap,
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.hook().name();
        match self {
            Call::RoleChange(role, epoch) => write!(f, "hook {name} ({role}, epoch {epoch})"),
            Call::BeforePromotion(epoch) => write!(f, "hook {name} (epoch {epoch})"),
            Call::AfterBootstrap => write!(f, "hook {name}"),
        }
    }
}

/// The hooks of a member.
pub trait Hooks: fmt::Debug + Send + Sync + 'static {
    /// Returns whether this hook is configured.
    fn has(&self, hook: Hook) -> bool;

    /// Returns whether the member abandons its epoch if [`Hook::BeforePromotion`] fails.
    fn is_required(&self) -> bool;

    /// Runs a hook with a timeout. Dropping the future kills all of its processes. The error is
    /// safe to show to anyone: it contains none of the hook's output.
    fn run(&self, call: Call) -> Boxed<'static, Result<(), String>>;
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

    fn run(&self, _: Call) -> Boxed<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns the role to report when this member's epoch ends: stopped or fenced.
pub(super) fn end_of(epoch: Epoch, lease: Option<HolderLease>, now: BootTime) -> (Role, Epoch) {
    let leased = lease.is_some_and(|l| l.may_write(epoch, now));
    (if leased { Role::Stopped } else { Role::Fenced }, epoch)
}

/// Tracks the member's role and what has been reported to the hook.
#[derive(Debug, Clone, Copy, Default)]
struct Seen {
    newest: Option<(Role, Epoch)>,
    /// Role with which the last epoch ended here. A new role may be reached before the next check.
    ended: Option<(Role, Epoch)>,
    told: Option<(Role, Epoch)>,
}

impl Seen {
    /// Updates the role from the process state. A member in transition keeps its previous role.
    fn look(&mut self, process: &Process, ended: Option<(Role, Epoch)>) {
        self.ended = ended;
        let next = match (process, self.newest) {
            (Process::Primary { epoch, writes_open: true, .. }, _) => (Role::Primary, *epoch),
            (Process::Following { epoch, .. }, _) => (Role::Standby, *epoch),
            (Process::Ending | Process::Down, Some((Role::Primary, epoch))) => {
                ended.filter(|(_, e)| *e == epoch).unwrap_or((Role::Stopped, epoch))
            }
            (Process::Ending | Process::Down, Some((Role::Standby, epoch))) => {
                (Role::Stopped, epoch)
            }
            _ => return,
        };
        self.newest = Some(next);
    }

    /// Returns the next role to report, if any, and marks it as reported.
    fn tell(&mut self) -> Option<(Role, Epoch)> {
        let untold = match (self.told, self.ended) {
            (Some((Role::Primary, told)), Some((_, ended))) if told == ended => self.ended,
            _ => self.newest.filter(|newest| Some(*newest) != self.told),
        };
        self.told = untold.or(self.told);
        untold
    }
}

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<Shared<D, C>>) {
    let hooks = shared.database.hooks();
    let mut seen = Seen::default();
    let mut running: Option<(Call, Boxed<'static, Result<(), String>>)> = None;
    loop {
        let bootstrapped = {
            let inner = shared.lock();
            if inner.loaded {
                seen.look(&inner.process, inner.past.role_ended);
            }
            inner.record.bootstrap_hook && !inner.past.bootstrap_hook_ran
        };
        if running.is_none() {
            let primary = matches!(seen.newest, Some((Role::Primary, _)));
            let call = if bootstrapped && primary {
                shared.lock().past.bootstrap_hook_ran = true;
                Some(Call::AfterBootstrap)
            } else {
                seen.tell().map(|(role, epoch)| Call::RoleChange(role, epoch))
            };
            running = call.filter(|c| hooks.has(c.hook())).map(|call| (call, hooks.run(call)));
        }
        let ended = match &mut running {
            None => {
                RT::sleep(LOOK_EVERY).await;
                None
            }
            Some((call, run)) => {
                let ended = runtime::first_of(vec![
                    Box::pin(async { Some(run.await) }) as Boxed<'_, _>,
                    Box::pin(async {
                        RT::sleep(LOOK_EVERY).await;
                        None
                    }),
                ]);
                ended.await.map(|outcome| (*call, outcome))
            }
        };
        if let Some((call, outcome)) = ended {
            running = None;
            shared.tell_of_hook(call, &outcome);
            if call == Call::AfterBootstrap {
                shared.bootstrap_hook_ended(&outcome);
            }
        }
    }
}

impl<D: Database, C: Clock> Shared<D, C> {
    /// Returns whether any hook is configured that the hook task runs.
    pub(super) fn has_hooks(&self) -> bool {
        let hooks = self.database.hooks();
        hooks.has(Hook::RoleChange) || hooks.has(Hook::AfterBootstrap)
    }

    /// Records a hook's outcome in the event history.
    pub(super) fn tell_of_hook(&self, call: Call, outcome: &Result<(), String>) {
        match outcome {
            Ok(()) => self.notice(NoticeCode::HookRan, format!("{call} ran")),
            Err(why) => self.notice(NoticeCode::HookFailed, format!("{call} failed: {why}")),
        }
    }

    fn bootstrap_hook_ended(&self, outcome: &Result<(), String>) {
        match outcome {
            Ok(()) => {
                self.lock().past.bootstrap_hook_done = true;
                self.set_alarms(&[AlarmCode::BootstrapHook], Vec::new());
                self.wake.notify_one();
            }
            Err(why) => {
                let text = format!(
                    "hook after_bootstrap failed: {why}; see hanode's log there. It is run again \
                     when hanode is started again, or remove it from the configuration then"
                );
                self.raise(Alarm::new(AlarmCode::BootstrapHook, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::lease::Timing;

    use super::*;

    const EPOCH: Epoch = Epoch(3);

    fn primary(writes_open: bool) -> Process {
        Process::Primary { epoch: EPOCH, promoted: true, confirmed: None, writes_open }
    }

    fn following(epoch: Epoch) -> Process {
        Process::Following { epoch, address: String::new() }
    }

    fn after(looks: &[&Process]) -> Option<(Role, Epoch)> {
        let mut seen = Seen::default();
        looks.iter().for_each(|process| seen.look(process, None));
        seen.newest
    }

    /// Returns the roles reported for these observations, assuming that hooks finish at once.
    fn told(looks: &[(&Process, Option<(Role, Epoch)>)]) -> Vec<(Role, Epoch)> {
        let mut seen = Seen::default();
        let mut told = Vec::new();
        for (process, ended) in looks {
            seen.look(process, *ended);
            told.extend(std::iter::from_fn(|| seen.tell()));
        }
        told
    }

    #[test]
    fn roles_are_told_once_they_are_reached() {
        let following = following(EPOCH);
        assert_eq!(after(&[&Process::Down]), None);
        assert_eq!(after(&[&primary(false)]), None);
        assert_eq!(after(&[&primary(true)]), Some((Role::Primary, EPOCH)));
        assert_eq!(after(&[&following]), Some((Role::Standby, EPOCH)));
        // During promotion it keeps its previous role.
        let sealed = Process::Sealed { promise: Epoch(4), position: None };
        let on_its_way = [&following, &sealed, &primary(false)];
        assert_eq!(after(&on_its_way), Some((Role::Standby, EPOCH)));
        assert_eq!(after(&[&following, &Process::Down]), Some((Role::Stopped, EPOCH)));
    }

    #[test]
    fn a_primary_that_outlived_its_lease_was_fenced() {
        let start = BootTime::from_nanos(1_000_000_000);
        let lease = Some(HolderLease::from_renewal(EPOCH, start, &Timing::default()));
        let after = |ms| end_of(EPOCH, lease, start.plus(Duration::from_millis(ms)));
        assert_eq!(after(100), (Role::Stopped, EPOCH));
        assert_eq!(after(60_000), (Role::Fenced, EPOCH));
        assert_eq!(end_of(EPOCH, None, start), (Role::Fenced, EPOCH));
        let (open, fenced) = (primary(true), Some((Role::Fenced, EPOCH)));
        let seen = told(&[(&open, None), (&Process::Ending, fenced), (&Process::Down, fenced)]);
        assert_eq!(seen, [(Role::Primary, EPOCH), (Role::Fenced, EPOCH)]);
    }

    #[test]
    fn the_end_of_a_primary_is_told_however_soon_it_is_something_else() {
        let (open, standby) = (primary(true), following(Epoch(4)));
        let stopped = Some((Role::Stopped, EPOCH));
        let seen = told(&[(&open, None), (&standby, stopped), (&standby, stopped)]);
        assert_eq!(
            seen,
            [(Role::Primary, EPOCH), (Role::Stopped, EPOCH), (Role::Standby, Epoch(4))]
        );
        // If it was never reported as primary, only its current role is reported.
        assert_eq!(told(&[(&standby, stopped)]), [(Role::Standby, Epoch(4))]);
    }
}
