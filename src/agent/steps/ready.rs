//! Runs checkpoints before a clean shutdown, while clients are still served, so that the shutdown
//! checkpoint has little to write.
//!
//! One series of checkpoints runs in the background while the caller polls for its end. It may take
//! as long as it makes progress.

use std::time::Duration;

use quorate_domain::health::Activity;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::BootTime;

use super::{Checkpoints, Postmaster, Result, timed_out};
use crate::driver::{Error, Unready};

/// A checkpoint that takes longer than this leaves much for the next one to write. This is also how
/// long a poll waits before it reports progress.
const SLOW: Duration = Duration::from_secs(1);
/// Maximum number of consecutive checkpoints. Under a steady write load, more would not help.
const ROUNDS: u32 = 4;
/// Timeout of one checkpoint, and the maximum time that the checkpointer may make no progress.
const CHECKPOINT: Duration = Duration::from_secs(3600);
const STILL: Duration = Duration::from_secs(5);
/// Time for which a completed series remains useful.
const FRESH: Duration = Duration::from_secs(3);

/// End time and result of the series, once it has finished.
type Outcome = Option<(BootTime, Result<()>)>;

/// A series of checkpoints before a shutdown.
pub struct Readying {
    begun: BootTime,
    outcome: watch::Receiver<Outcome>,
    /// Last progress sample, and the time of the last progress.
    seen: Sight,
    moved: BootTime,
}

/// Sample of the activity of the checkpointer and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    pub activity: Activity,
    /// Writes that the disk has completed since boot.
    pub writes: Option<u64>,
}

impl Sight {
    /// Checks whether any work was done since `before`.
    pub(super) fn has_moved(&self, before: &Sight) -> bool {
        match (self.activity, before.activity) {
            (Activity::Runnable, _) => true,
            (Activity::Waits { for_disk: true, .. }, _) if self.writes != before.writes => true,
            (Activity::Waits { work, .. }, Activity::Waits { work: was, .. }) => work != was,
            (Activity::Waits { .. }, Activity::Runnable) => true,
            _ => false,
        }
    }
}

/// Starts the checkpoints if necessary and waits briefly. Returns what is still pending, or `None`
/// once the server can be stopped.
pub async fn get_ready<RT: Runtime, P: Postmaster>(postmaster: &P) -> Result<Option<Unready>> {
    let clock = postmaster.clock();
    let under_way = |run: &&Readying| match &*run.outcome.borrow() {
        Some((at, _)) => clock.now().since(*at) < FRESH,
        None => true,
    };
    let known = postmaster
        .readying(|readying| readying.as_ref().filter(under_way).map(|run| run.outcome.clone()));
    let mut outcome = match known {
        Some(outcome) => outcome,
        None => {
            let (tell, outcome) = watch::channel(None);
            let (seen, now) = (postmaster.see_checkpoint().await, clock.now());
            let run = Readying { begun: now, outcome: outcome.clone(), seen, moved: now };
            postmaster.readying(|readying| *readying = Some(run));
            let (session, clock) = (postmaster.checkpoints(), clock.clone());
            // The task is bounded by its own timeouts, and ends with the server.
            drop(RT::spawn(async move {
                let done = write(session, &clock).await;
                tell.send_replace(Some((clock.now(), done)));
            }));
            outcome
        }
    };
    if let Ok(ended) = RT::timeout(SLOW, outcome.wait_for(Option::is_some)).await {
        postmaster.readying(|readying| *readying = None);
        return match ended {
            Ok(Some((_, done))) => done.map(|()| None),
            _ => Err(Error::NotReady("the checkpoint was left".to_owned())),
        };
    }
    let (seen, now) = (postmaster.see_checkpoint().await, clock.now());
    postmaster.readying(|readying| {
        let Some(run) = readying else {
            return Err(Error::NotReady("PostgreSQL has ended".to_owned()));
        };
        let moves = seen.has_moved(&run.seen);
        run.seen = seen;
        if moves {
            run.moved = now;
        } else if now.since(run.moved) >= STILL {
            *readying = None;
            let what = "the checkpoint before the stop, whose process does nothing,";
            return Err(timed_out(what, STILL));
        }
        let seconds = now.since(run.begun).as_secs();
        let what = format!(
            "before PostgreSQL is stopped a checkpoint is written, for {seconds} s by now: it goes on \
             serving meanwhile"
        );
        Ok(Some(Unready { what, moves }))
    })
}

async fn write(mut session: impl Checkpoints, clock: &impl Clock) -> Result<()> {
    for _ in 0..ROUNDS {
        let begun = clock.now();
        // If no session can be opened, the server is stopped without these checkpoints.
        if !session.checkpoint(CHECKPOINT).await? || clock.now().since(begun) <= SLOW {
            break;
        }
    }
    Ok(())
}
