//! Runs the pre-promotion hook and records the completion of the post-bootstrap hook.

use quorate_agent_rpc::Transport;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;
use quorate_types::backoff;
use tracing::warn;

use super::{DECLINED_BACKOFF_MAX, DECLINED_BACKOFF_MIN, Worker};
use crate::driver::{Database, Error};
use crate::hooks::{BEFORE_PROMOTION_TIMEOUT_MAX, Hook, HookCall};

/// Effect of the pre-promotion hook on the promotion.
pub(super) enum HookVerdict {
    Proceed,
    /// The state changed while the pre-promotion hook ran, so the promotion must be decided again.
    Reevaluate,
    Abort(String),
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Runs the pre-promotion hook, once per epoch. The hook is killed as soon as the control plane
    /// closes the epoch, the process tree exits, the lease expires, or the
    /// member must stop.
    pub(super) async fn run_promotion_hook(&mut self, epoch: Epoch) -> HookVerdict {
        let hooks = self.shared.database.hooks();
        if self.shared.lock().epoch_memory.promotion_hook_epoch == Some(epoch)
            || !hooks.has(Hook::BeforePromotion)
        {
            return HookVerdict::Proceed;
        }
        let call = HookCall::BeforePromotion(epoch);
        let run = async { Ok(hooks.run(call).await) };
        let outcome =
            match self.interruptible(call.hook().name(), BEFORE_PROMOTION_TIMEOUT_MAX, run).await {
                Ok(outcome) => outcome,
                Err(Error::TimedOut { seconds, .. }) => {
                    Err(format!("timed out after {seconds} s and was killed"))
                }
                Err(_) => {
                    warn!(
                        member = %self.shared.member.name, %epoch,
                        "{call} canceled: the promotion is no longer possible"
                    );
                    return HookVerdict::Reevaluate;
                }
            };
        self.shared.lock().epoch_memory.promotion_hook_epoch = Some(epoch);
        self.shared.record_hook_outcome(call, &outcome);
        match outcome {
            Err(reason) if hooks.is_required() => {
                HookVerdict::Abort(format!("required {call} failed: {reason}"))
            }
            _ => HookVerdict::Proceed,
        }
    }

    /// Refuses promotions for a while after the pre-promotion hook declined one. A hook that
    /// declines immediately would otherwise use up epochs in a tight loop.
    pub(super) fn back_off_after_decline(&mut self) {
        let wait = backoff::exponential(DECLINED_BACKOFF_MIN, DECLINED_BACKOFF_MAX, self.declined);
        self.declined = self.declined.saturating_add(1);
        self.accept_at = self.shared.clock.now().plus(wait);
    }

    /// Delays the next attempt after two failed promotions in a row. If this member is the only
    /// candidate, it would otherwise use up several epochs a second.
    pub(super) fn note_promotion(&mut self, succeeded: bool) {
        if self.promotion_failed && !succeeded {
            self.accept_at = self.shared.clock.now().plus(DECLINED_BACKOFF_MIN);
        }
        self.promotion_failed = !succeeded;
    }

    /// Persists that the post-bootstrap hook has run or will never run.
    pub(super) async fn record_bootstrap_hook(&self) -> Result<(), Error> {
        let (due, done, follows) = {
            let inner = self.shared.lock();
            let follows = matches!(inner.process, ProcessState::Following { .. });
            (inner.record.bootstrap_hook, inner.epoch_memory.bootstrap_hook_done, follows)
        };
        if !due || !(done || follows) {
            return Ok(());
        }
        self.update_record(|r| r.bootstrap_hook = false).await?;
        if !done {
            // Running it on a promotion years later would surprise the operator.
            let text = "hook after_bootstrap skipped: another member became the first primary";
            self.shared.notice(NoticeCode::HookFailed, text);
        }
        Ok(())
    }
}
