//! The controllers and simulated nodes of one run, and the waits that all phases share.

use std::time::{Duration, Instant};

use quorate_bench::{log_progress, pause_for};
use serde_json::{Map, Value, json};

use crate::controllers::Controllers;
use crate::fleet_process::FleetProcess;
use crate::messages::{Census, FleetCommand};

const CENSUS_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which no cluster's state may change before the clusters count as at rest.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The figures of one run, by name.
pub type Figures = Map<String, Value>;

/// Names the condition that was not met in time.
pub struct TimedOut(pub String);

pub struct Testbed {
    // Dropped first, so that the nodes do not search for the stopped controllers.
    pub fleet: FleetProcess,
    pub controllers: Controllers,
    pub clusters: usize,
    pub figures: Figures,
    timeout: Duration,
    phase: &'static str,
    phase_start: CpuSample,
    /// Longest delay of a timer of the simulated nodes in this phase.
    timer_delay_ms: f64,
    last_progress: CpuSample,
}

/// Cumulative CPU time of each controller and of the simulated nodes.
pub struct CpuSample {
    at: Instant,
    controllers: Vec<Duration>,
    fleet: Duration,
}

/// CPU use over a period, in percent of one core.
pub struct CpuUsage {
    pub controllers: Vec<f64>,
    pub fleet: f64,
}

impl CpuSample {
    fn take(controllers: &Controllers, fleet: &FleetProcess) -> Self {
        Self { at: Instant::now(), controllers: controllers.cpu_times(), fleet: fleet.cpu_time() }
    }
}

impl CpuUsage {
    pub fn all_controllers(&self) -> f64 {
        self.controllers.iter().sum()
    }
}

impl Testbed {
    /// Starts the controllers, and the process of the simulated nodes without any nodes.
    pub async fn start(clusters: usize, timeout: Duration) -> Self {
        let (controllers, fleet) = (Controllers::start().await, FleetProcess::spawn());
        Self {
            phase_start: CpuSample::take(&controllers, &fleet),
            last_progress: CpuSample::take(&controllers, &fleet),
            fleet,
            controllers,
            clusters,
            figures: Figures::from_iter([("clusters".to_owned(), json!(clusters))]),
            timeout,
            phase: "",
            timer_delay_ms: 0.0,
        }
    }

    /// Begins the phase whose name prefixes the following figures and progress lines.
    pub fn begin(&mut self, phase: &'static str) {
        (self.phase, self.phase_start, self.timer_delay_ms) = (phase, self.sample_cpu(), 0.0);
        self.last_progress = self.sample_cpu();
    }

    /// Records a figure of the current phase.
    pub fn record(&mut self, name: &str, value: impl serde::Serialize) {
        self.figures.insert(format!("{}_{name}", self.phase), json!(value));
    }

    /// Records the primaries that were lost and the calls that failed since `before`.
    pub async fn record_disruptions(&mut self, before: &Census) {
        let now = self.census().await;
        self.record("lost", now.lost() - before.lost());
        self.record("failovers", now.failovers - before.failovers);
        self.record("failsafe", now.failsafe - before.failsafe);
        self.record("refused", now.calls.refused - before.calls.refused);
        self.record("late_heartbeats", now.calls.late_heartbeats - before.calls.late_heartbeats);
        self.record("route_streams", now.calls.route_streams - before.calls.route_streams);
        self.record("timer_delay_ms", self.timer_delay_ms);
        self.log_census(&now, &self.phase_start);
    }

    pub fn sample_cpu(&self) -> CpuSample {
        CpuSample::take(&self.controllers, &self.fleet)
    }

    pub fn cpu_since(&self, before: &CpuSample) -> CpuUsage {
        let now = self.sample_cpu();
        let seconds = now.at.duration_since(before.at).as_secs_f64();
        let percent = |(now, then): (&Duration, &Duration)| {
            100.0 * now.saturating_sub(*then).as_secs_f64() / seconds
        };
        CpuUsage {
            controllers: now.controllers.iter().zip(&before.controllers).map(percent).collect(),
            fleet: percent((&now.fleet, &before.fleet)),
        }
    }

    /// Takes a census, and logs it if a progress line is due.
    pub async fn census(&mut self) -> Census {
        let census: Census = self.fleet.call(&FleetCommand::Census).await;
        self.timer_delay_ms = self.timer_delay_ms.max(census.calls.timer_delay_ms);
        if self.last_progress.at.elapsed() >= PROGRESS_INTERVAL {
            self.log_census(&census, &self.last_progress);
            self.last_progress = self.sample_cpu();
        }
        census
    }

    /// Sleeps for `duration`, and logs progress meanwhile.
    pub async fn observe_for(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            pause_for(left.min(PROGRESS_INTERVAL)).await;
            self.census().await;
        }
    }

    /// Waits for a census that meets `condition`. On a timeout, logs the diagnosis of one cluster.
    pub async fn wait_until(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&Census) -> bool,
    ) -> Result<Census, TimedOut> {
        let started = Instant::now();
        loop {
            let census = self.census().await;
            if condition(&census) {
                return Ok(census);
            }
            if started.elapsed() > self.timeout {
                log_progress(&format!("{}: timed out waiting until {what}", self.phase));
                log_progress(&format!("last failed call: {}", census.calls.last_failure));
                log_progress(&format!("last failed watch: {}", census.calls.last_watch_failure));
                if let Some(cluster) = &census.straggler {
                    log_progress(&self.controllers.explain(cluster).await);
                }
                return Err(TimedOut(format!("{}: {what}", self.phase)));
            }
            pause_for(CENSUS_INTERVAL).await;
        }
    }

    /// Waits until all clusters are at rest, all nodes' heartbeats are timely, and no state has
    /// changed for [`QUIET_PERIOD`]. Returns the seconds from `since` until that period began.
    pub async fn wait_for_rest(&mut self, since: Instant) -> Result<f64, TimedOut> {
        let clusters = self.clusters;
        let mut quiet: Option<(Instant, u64)> = None;
        self.wait_until("all clusters are at rest", |census| {
            let is_at_rest = census.at_rest == clusters
                && census.lagging_nodes == 0
                && census.overload.open() == 0;
            let unchanged = quiet.filter(|(_, states)| *states == census.calls.states);
            quiet = is_at_rest.then(|| unchanged.unwrap_or((Instant::now(), census.calls.states)));
            quiet.is_some_and(|(began, _)| began.elapsed() >= QUIET_PERIOD)
        })
        .await?;
        Ok(quiet.map_or(f64::NAN, |(began, _)| began.duration_since(since).as_secs_f64()))
    }

    /// Logs a progress line, with the CPU use since `before`.
    fn log_census(&self, census: &Census, before: &CpuSample) {
        let Census { registered, bootstrapped, writable, routed, at_rest, calls, .. } = census;
        let cpu = self.cpu_since(before);
        let controllers: Vec<_> = cpu.controllers.iter().map(|cpu| format!("{cpu:.0}")).collect();
        let overload = match census.overload {
            counts if self.phase == "overload" => format!("; {counts:?}"),
            _ => String::new(),
        };
        log_progress(&format!(
            "{} {:.0} s: registered {registered}, bootstrapped {bootstrapped}, writable {writable}, \
             routed {routed}, at rest {at_rest}; lagging nodes {}; expired {}, deposed {}, \
             failovers {}, failsafe {}; reports {}, polls {}, late heartbeats {}, refused {}, failed {}; \
             route streams {}, failed {}; \
             CPU {} %, nodes {:.0} %, timer delay {:.0} ms{overload}",
            self.phase,
            self.phase_start.at.elapsed().as_secs_f64(),
            census.lagging_nodes,
            census.expired,
            census.deposed,
            census.failovers,
            census.failsafe,
            calls.reports,
            calls.polls,
            calls.late_heartbeats,
            calls.refused,
            calls.failed,
            calls.route_streams,
            calls.failed_watches,
            controllers.join("/"),
            cpu.fleet,
            self.timer_delay_ms,
        ));
    }
}
