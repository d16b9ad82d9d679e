//! The phases of a run. Each begins and ends with all clusters at rest.

mod idle;
mod loss;
mod overload;
mod start;

use std::time::Duration;

use serde_json::json;

use crate::arguments::{Arguments, Phase};
use crate::messages::Census;
use crate::testbed::{Figures, Testbed, TimedOut};

/// Name of the figure that says which wait aborted a run.
pub const TIMED_OUT: &str = "timed_out";

/// Measures one run with a new control plane.
pub async fn run(clusters: usize, arguments: &Arguments) -> Figures {
    let mut testbed = Testbed::start(clusters, Duration::from_secs(arguments.timeout)).await;
    let selected = arguments.phases.iter().copied().filter(|phase| *phase != Phase::Start);
    for phase in [Phase::Start].into_iter().chain(selected) {
        let before = match phase {
            Phase::Start => Census::default(),
            _ => testbed.census().await,
        };
        let outcome = run_phase(&mut testbed, phase, arguments).await;
        testbed.record_disruptions(&before).await;
        if let Err(TimedOut(what)) = outcome {
            testbed.figures.insert(TIMED_OUT.to_owned(), json!(what));
            break;
        }
    }
    std::mem::take(&mut testbed.figures)
}

async fn run_phase(
    testbed: &mut Testbed,
    phase: Phase,
    arguments: &Arguments,
) -> Result<(), TimedOut> {
    match phase {
        Phase::Start => start::start_clusters(testbed, arguments).await,
        Phase::Idle => idle::measure_usage(testbed, Duration::from_secs(arguments.seconds)).await,
        Phase::Hactl => idle::measure_hactl(testbed).await,
        Phase::Overload => overload::overload_leader(testbed, arguments).await,
        Phase::Node => loss::lose_nodes(testbed, "node", Some(arguments.lost)).await,
        Phase::Zone => loss::lose_nodes(testbed, "zone", None).await,
        Phase::Leader => loss::lose_leader(testbed).await,
    }
}
