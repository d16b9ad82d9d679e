//! Getting ready for an ordered stop: what the last checkpoint would have to write is written before,
//! while clients go on.
//!
//! Owns one run of checkpoints, which goes on by itself while its end is asked for again and again.
//! It may take as long as it gets on.

use std::time::Duration;

use quorate_domain::health::Activity;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_host::watch;
use quorate_types::BootTime;

use super::{Checkpoints, Postmaster, Result, timed_out};
use crate::driver::{Error, Unready};

/// A checkpoint that took longer than this leaves much to write for the next. So long is also waited
/// before it is said that it goes on.
const SLOW: Duration = Duration::from_secs(1);
/// So many are done in a row at most: where there is always as much to write, another does not help.
const ROUNDS: u32 = 4;
/// How long one may take, and how long the checkpointer may be seen to do nothing.
const CHECKPOINT: Duration = Duration::from_secs(3600);
const STILL: Duration = Duration::from_secs(5);
/// How long it is of use that it was done.
const FRESH: Duration = Duration::from_secs(3);

/// When it ended, and how.
type Outcome = Option<(BootTime, Result<()>)>;

/// A run of checkpoints.
pub struct Readying {
    begun: BootTime,
    outcome: watch::Receiver<Outcome>,
    /// What was seen of it last, and when it last moved.
    seen: Sight,
    moved: BootTime,
}

/// What the checkpointer and its disk do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    /// The checkpointer.
    pub activity: Activity,
    /// How many writes its disk has finished since the machine booted.
    pub writes: Option<u64>,
}

impl Sight {
    /// Whether anything was done since `before`.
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

/// Has checkpoints written, and waits for a moment. Returns what is still waited for; `None` once the
/// server can be stopped.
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
            // Ends by its own bounds, and with the server.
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
        // Where nobody is let in it is stopped without.
        if !session.checkpoint(CHECKPOINT).await? || clock.now().since(begun) <= SLOW {
            break;
        }
    }
    Ok(())
}
