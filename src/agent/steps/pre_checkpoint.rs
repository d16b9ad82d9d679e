//! Runs checkpoints before a clean shutdown, while clients are still served, so that the shutdown
//! checkpoint has little to write.
//!
//! One series of checkpoints runs in the background while the caller polls for its end. It may take
//! as long as it makes progress.

use std::time::Duration;

use quorate_domain::member::health::ProcessActivity;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::BootTime;

use super::{Checkpoints, Postmaster, Result, timed_out};
use crate::driver::{Error, PendingShutdown};

/// Duration above which a pre-shutdown checkpoint is assumed to leave much for the next checkpoint
/// to write. Also the time that a poll for the checkpoints' completion waits before it reports
/// progress.
const SLOW_CHECKPOINT_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum number of consecutive checkpoints before a shutdown. Under a steady write load, more
/// would not shorten the shutdown checkpoint.
const CHECKPOINTS_MAX: u32 = 4;
/// Timeout of one checkpoint, and the maximum time that the checkpointer may make no progress.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3600);
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which completed pre-shutdown checkpoints still shorten the shutdown, and so need not be
/// repeated.
const RESULT_TTL: Duration = Duration::from_secs(3);

/// End time and result of the series of pre-shutdown checkpoints, once it has finished.
type Outcome = Option<(BootTime, Result<()>)>;

/// A series of checkpoints before a shutdown.
pub struct PreCheckpoint {
    started: BootTime,
    outcome: watch::Receiver<Outcome>,
    /// Last sample of the checkpointer's activity, and the time at which it last made progress.
    last_sample: CheckpointSample,
    progressed_at: BootTime,
}

/// Sample of the activity of the checkpointer and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSample {
    pub activity: ProcessActivity,
    /// Writes that the disk has completed since boot.
    pub writes: Option<u64>,
}

impl CheckpointSample {
    /// Checks whether the checkpointer or its disk has done any work since the sample `before`.
    pub(super) fn has_progressed(&self, before: &CheckpointSample) -> bool {
        match (self.activity, before.activity) {
            (ProcessActivity::Runnable, _) => true,
            (ProcessActivity::Sleeping { for_disk: true, .. }, _)
                if self.writes != before.writes =>
            {
                true
            }
            (
                ProcessActivity::Sleeping { work, .. },
                ProcessActivity::Sleeping { work: was, .. },
            ) => work != was,
            (ProcessActivity::Sleeping { .. }, ProcessActivity::Runnable) => true,
            _ => false,
        }
    }
}

/// Starts the pre-shutdown checkpoints if necessary and waits briefly. Returns what is still
/// pending, or `None` once PostgreSQL can be stopped.
pub async fn prepare_shutdown<RT: Runtime, P: Postmaster>(
    postmaster: &P,
) -> Result<Option<PendingShutdown>> {
    let clock = postmaster.clock();
    let is_current = |run: &&PreCheckpoint| match &*run.outcome.borrow() {
        Some((at, _)) => clock.now().since(*at) < RESULT_TTL,
        None => true,
    };
    let existing = postmaster.with_pre_checkpoint(|state| {
        state.as_ref().filter(is_current).map(|run| run.outcome.clone())
    });
    let mut outcome = match existing {
        Some(outcome) => outcome,
        None => {
            let (sender, outcome) = watch::channel(None);
            let (sample, now) = (postmaster.sample_checkpoint().await, clock.now());
            let run = PreCheckpoint {
                started: now,
                outcome: outcome.clone(),
                last_sample: sample,
                progressed_at: now,
            };
            postmaster.with_pre_checkpoint(|state| *state = Some(run));
            let (session, clock) = (postmaster.checkpoints(), clock.clone());
            // The task is bounded by its own timeouts, and ends with the server.
            drop(RT::spawn(async move {
                let done = run_checkpoints(session, &clock).await;
                sender.send_replace(Some((clock.now(), done)));
            }));
            outcome
        }
    };
    if let Ok(ended) =
        RT::timeout(SLOW_CHECKPOINT_THRESHOLD, outcome.wait_for(Option::is_some)).await
    {
        postmaster.with_pre_checkpoint(|state| *state = None);
        return match ended {
            Ok(Some((_, done))) => done.map(|()| None),
            _ => Err(Error::NotReady("the checkpoint was canceled".to_owned())),
        };
    }
    let (sample, now) = (postmaster.sample_checkpoint().await, clock.now());
    postmaster.with_pre_checkpoint(|state| {
        let Some(run) = state else {
            return Err(Error::NotReady("PostgreSQL has exited".to_owned()));
        };
        let is_progressing = sample.has_progressed(&run.last_sample);
        run.last_sample = sample;
        if is_progressing {
            run.progressed_at = now;
        } else if now.since(run.progressed_at) >= STALL_TIMEOUT {
            *state = None;
            let description = "waiting for the stalled checkpoint before shutdown";
            return Err(timed_out(description, STALL_TIMEOUT));
        }
        let seconds = now.since(run.started).as_secs();
        let description = format!(
            "before PostgreSQL is stopped a checkpoint is written ({seconds} s so far); clients \
             are still being served"
        );
        Ok(Some(PendingShutdown { description, is_progressing }))
    })
}

async fn run_checkpoints(mut session: impl Checkpoints, clock: &impl Clock) -> Result<()> {
    let mut previous = Duration::MAX;
    for _ in 0..CHECKPOINTS_MAX {
        let started = clock.now();
        // If no session can be opened, the server is stopped without these checkpoints.
        if !session.checkpoint(CHECKPOINT_TIMEOUT).await? {
            break;
        }
        // If the time goes into slow syncs rather than dirty pages, a repetition gains nothing.
        let took = clock.now().since(started);
        if took <= SLOW_CHECKPOINT_THRESHOLD || took > previous - previous / 4 {
            break;
        }
        previous = took;
    }
    Ok(())
}
