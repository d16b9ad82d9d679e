//! Checks that this node has the locales of the cluster's `initdb` options.
//!
//! The leader waits for the result before `initdb` runs anywhere, and the worker before it clones.
//! The check continues afterward, because an upgrade of the operating system can remove a locale.

use std::sync::Arc;
use std::time::Duration;

use quorate_domain::spec::initdb::InitdbSupport;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::{Alarm, AlarmCode, bounded};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;

use crate::driver::{Database, Error};
use crate::shared::MemberContext;

const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks while the node lacks something, and while it does not.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let (mut checked, mut due) = (None, BootTime::default());
    loop {
        RT::sleep(shared.clock.until_tick(TICK_INTERVAL)).await;
        let Some(options) = shared.state().map(|state| state.spec.initdb.clone()) else { continue };
        if checked.as_ref() == Some(&options) && shared.clock.now() < due {
            continue;
        }
        checked = Some(options.clone());
        let (mut support, mut interval) = (None, CHECK_INTERVAL);
        if !options.is_default() {
            let work = shared.database.check_initdb(&options);
            let found = RT::timeout(CHECK_TIMEOUT, work).await;
            let Ok(Ok(found)) = found else {
                // The last result stays in effect.
                tracing::warn!(member = %shared.member.name, ?found, "could not check the locales");
                due = shared.clock.now().plus(RETRY_INTERVAL);
                continue;
            };
            let node = &shared.options.node;
            let problem = found.map(|problem| bounded(&format!("on node {node}, {problem}")));
            interval = if problem.is_some() { RETRY_INTERVAL } else { CHECK_INTERVAL };
            support = Some(InitdbSupport { options, problem });
        }
        due = shared.clock.now().plus(interval);
        let problem = support.as_ref().and_then(|support| support.problem.clone());
        let alarm = problem.map(|text| Alarm::new(AlarmCode::LocaleMissing, text));
        shared.set_alarms(&[AlarmCode::LocaleMissing], alarm.into_iter().collect());
        shared.update_if(|inner| {
            (inner.initdb_support != support).then(|| inner.initdb_support = support)
        });
    }
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Fails unless this node is known to have the cluster's locales. Without them, a clone could
    /// not be started.
    pub(crate) fn expect_initdb_support(&self, spec: &ClusterSpec) -> Result<(), Error> {
        if spec.initdb.is_default() {
            return Ok(());
        }
        let support = self.lock().initdb_support.clone();
        match support.filter(|support| support.options == spec.initdb) {
            None => Err(Error::NotReady("the locales have not been checked yet".to_owned())),
            Some(InitdbSupport { problem: Some(_), .. }) => Err(Error::Failed(
                "cloning waits until this node supports the cluster's locale".to_owned(),
            )),
            Some(_) => Ok(()),
        }
    }
}
