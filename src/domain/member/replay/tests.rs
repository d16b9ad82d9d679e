use super::*;

const DISK: ReplayActivity = ReplayActivity::Replaying(ReplayCause::Disk);
const CPU: ReplayActivity = ReplayActivity::Replaying(ReplayCause::Cpu);
const QUERY: ReplayActivity = ReplayActivity::Replaying(ReplayCause::Query { session: None });

/// A streaming standby that is polled twice a second.
#[derive(Default)]
struct Standby {
    tracker: ReplayTracker,
    polls: u64,
    flushed: u64,
    replayed: u64,
}

impl Standby {
    /// Flushes and replays so many bytes before each of `count` polls.
    fn run(
        &mut self,
        count: u32,
        flush: u64,
        replay: u64,
        activity: ReplayActivity,
    ) -> Option<ReplayStatus> {
        for _ in 0..count {
            self.polls += 1;
            self.flushed += flush;
            self.replayed = (self.replayed + replay).min(self.flushed);
            self.tracker.record(ReplayPoll {
                at: BootTime::from_nanos(self.polls * 500_000_000),
                replayed: Lsn(self.replayed),
                flushed: Lsn(self.flushed),
                streaming: true,
                activity: activity.clone(),
            });
        }
        self.tracker.status()
    }
}

#[test]
fn a_standby_that_keeps_up_has_no_status() {
    let mut standby = Standby::default();
    assert_eq!(standby.run(1, 8000, 0, CPU), None);
    assert_eq!(standby.run(20, 50 * MIB, 50 * MIB, CPU), None, "always slightly behind");
    assert_eq!(standby.run(20, 0, 0, ReplayActivity::AwaitingWal), None, "an incomplete record");
}

#[test]
fn the_forecast_follows_the_measured_rate() {
    let mut standby = Standby::default();
    standby.run(1, 100 * MIB, 0, DISK);
    standby.run(19, 0, MIB, DISK);
    let status = standby.run(1, 0, MIB, CPU).unwrap();
    assert_eq!((status.expected_ms(), status.waiting_ms), (40_000, 10_000));
    assert_eq!(
        status.to_string(),
        "80.0 MiB of WAL to replay (about 40 s at 2.0 MiB/s), limited by disk I/O"
    );
    let slower = standby.run(40, 0, MIB / 4, CPU).unwrap();
    assert!((120_000..=140_000).contains(&slower.expected_ms()), "{slower:?}");
    assert_eq!(slower.cause, ReplayCause::Cpu);
    assert_eq!(standby.run(1, 0, 100 * MIB, CPU), None);
}

#[test]
fn a_hold_does_not_lower_the_rate() {
    let mut standby = Standby::default();
    standby.run(4, 20 * MIB, 10 * MIB, CPU);
    assert_eq!(standby.run(4, 0, 10 * MIB, CPU), None);
    let held = standby.run(100, MIB, 0, QUERY).unwrap();
    assert_eq!((held.expected_ms(), held.waiting_ms), (5000, 49_500));
    assert_eq!(standby.run(2, 0, 10 * MIB, CPU).unwrap().expected_ms(), 4000);
}

#[test]
fn a_stall_counts_while_it_lasts_and_gives_no_rate() {
    let mut standby = Standby::default();
    assert_eq!(standby.run(7, 1000, 0, DISK).unwrap().expected_ms(), 3000);
    standby.run(1, 0, 100, CPU);
    standby.run(1, 0, MIB, CPU);
    assert_eq!(standby.run(1, 64 * MIB, 0, QUERY).unwrap().expected_ms(), 1000);
}

#[test]
fn a_long_delay_is_tracked_in_little_memory() {
    let delay = ReplayActivity::Replaying(ReplayCause::Delay);
    let mut standby = Standby::default();
    standby.run(7200, 100, 0, delay.clone());
    assert!(standby.tracker.backlog.arrivals.len() < 300);
    let status = standby.run(10_000, 100, 100, delay).unwrap();
    assert!((3_590_000..3_750_000).contains(&status.waiting_ms), "{status:?}");
}

#[test]
fn a_cause_from_a_later_version_is_unknown() {
    let status: ReplayStatus = serde_json::from_str(r#"{"cause":{"kind":"new","x":1}}"#).unwrap();
    assert_eq!(status.cause, ReplayCause::Unknown);
}
