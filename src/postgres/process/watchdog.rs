//! The timeout of a program or a task. Work that grows with the data gets no fixed limit: its timeout
//! restarts at every sign of progress.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use super::proc_stats;

/// Number of times that progress is sampled within one timeout.
const SAMPLES: u32 = 8;

/// A sign of progress, which restarts the timeout of a program or a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressSign {
    /// The program or a descendant runs. That suits a program that blocks, rather than polls, while
    /// its disk or server hangs.
    Activity,
    /// The program writes to stderr, or the task reports progress.
    Output,
}

pub(crate) struct Watchdog {
    timeout: Duration,
    sign: Option<ProgressSign>,
    pid: OnceLock<i32>,
    outputs: AtomicU64,
}

impl Watchdog {
    pub(crate) fn new(timeout: Duration, sign: Option<ProgressSign>) -> Self {
        Self { timeout, sign, pid: OnceLock::new(), outputs: AtomicU64::new(0) }
    }

    pub(super) fn record_start(&self, pid: i32) {
        self.pid.get_or_init(|| pid);
    }

    pub(crate) fn record_output(&self) {
        self.outputs.fetch_add(1, Ordering::Relaxed);
    }

    /// Completes when the work has timed out.
    ///
    /// The timeout passes in steps, and a suspension of this process counts as one. Otherwise a
    /// program that exited meanwhile would time out before its exit is noticed.
    pub(crate) async fn expired(&self) {
        let (mut before, mut idle_samples) = (0, 0);
        while idle_samples < SAMPLES {
            sleep(self.timeout / SAMPLES).await;
            let now = match self.sign {
                None => 0,
                Some(ProgressSign::Activity) => {
                    self.pid.get().map_or(0, |p| proc_stats::tree_activity(*p))
                }
                Some(ProgressSign::Output) => self.outputs.load(Ordering::Relaxed),
            };
            idle_samples = if now == before { idle_samples + 1 } else { 0 };
            before = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_suspension_of_this_process_does_not_use_up_the_timeout() {
        let watchdog = Watchdog::new(HOUR, None);
        let mut expired = std::pin::pin!(watchdog.expired());
        assert!(timeout(Duration::from_secs(1), &mut expired).await.is_err());
        tokio::time::advance(2 * HOUR).await;
        assert!(timeout(HOUR / 2, &mut expired).await.is_err());
        timeout(HOUR / 2, expired).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn output_restarts_the_timeout_only_on_request() {
        for (sign, survives) in [(None, false), (Some(ProgressSign::Output), true)] {
            let watchdog = Watchdog::new(HOUR, sign);
            let work = async {
                for _ in 0..10 {
                    sleep(HOUR / 2).await;
                    watchdog.record_output();
                }
            };
            let mut expired = std::pin::pin!(watchdog.expired());
            tokio::select! {
                () = work => {
                    assert!(survives);
                    timeout(2 * HOUR, expired).await.unwrap();
                }
                () = &mut expired => assert!(!survives),
            }
        }
    }
}
