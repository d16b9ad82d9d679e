//! Runs the production-like fixture's data, clients and faults on Patroni with HAProxy and PgBouncer.
//!
//! It has the same connection limit, buffers and WAL level, its fastest timing and always three
//! members. It is spared the backups and the subscriber.

use std::path::Path;
use std::sync::mpsc;

use quorate_harness::nemesis::SlowReplay;
use quorate_harness::production::{DATA_TIMEOUT, MAX_CONNECTIONS, Scale, create_schema, workload};
use quorate_harness::{APP_PASSWORD, APP_USER, Endpoint, PrivateNetwork, process, until};
use serde_json::json;

use super::measurement::{Measurement, Observer};
use super::{Case, Fault, REPLAY_PAUSE, await_writes, create_lag};
use crate::hosts::VirtualHosts;
use crate::other_proxies::PGBOUNCER_PORT;
use crate::patroni::Patroni;
use crate::probe::{WriteProbe, count_lost_rows};
use crate::system::{self, HaSystem, SERVERS, query_value, superuser, wait_until_stable};
use crate::{FAST_LOGIN_SQL, PREPARE_SQL, isolated};

pub(super) fn supports(case: Case) -> bool {
    case.members >= SERVERS
        && matches!(case.fault, Fault::KillStandby | Fault::Switchover | Fault::KillPrimary)
}

pub(super) fn run_once(case: Case, programs: &Path, scale: Scale) -> Result<Measurement, String> {
    let ((sender, result), programs) = (mpsc::channel(), programs.to_owned());
    isolated(move || {
        PrivateNetwork::run(SERVERS, move |network| async move {
            let parameters = json!({
                "max_connections": MAX_CONNECTIONS,
                "shared_buffers": format!("{}MB", scale.shared_buffers_mb()),
                "wal_level": "logical",
            });
            let hosts = VirtualHosts::start(network, programs);
            let patroni = Patroni::set_up_with(hosts, true, parameters).await;
            let _ = sender.send(Box::pin(measure(case, &patroni, scale)).await);
        })
    })?;
    result.try_recv().map_err(|error| error.to_string())
}

async fn measure(case: Case, patroni: &Patroni, scale: Scale) -> Measurement {
    let (_, conn) = wait_until_stable(patroni).await;
    let roles = format!(
        "{PREPARE_SQL}; {FAST_LOGIN_SQL}; CREATE ROLE {APP_USER} LOGIN PASSWORD '{APP_PASSWORD}';
         GRANT CREATE ON SCHEMA public TO {APP_USER}"
    );
    conn.must(&roles).await;
    create_schema(&conn, scale).await;
    let (primary, conn) = wait_until_stable(patroni).await;
    // The synchronous standby comes last: it is the one that is lost, and the last to be slow.
    let synchronous = conn.must("SHOW synchronous_standby_names").await;
    let mut standbys: Vec<usize> = (0..SERVERS).filter(|i| *i != primary).collect();
    standbys.sort_by_key(|i| synchronous.contains(&VirtualHosts::name(*i)));

    (0..SERVERS).for_each(|i| patroni.start_proxies(i, APP_USER, APP_PASSWORD));
    let pool = |i| Endpoint { host: VirtualHosts::address(i), port: PGBOUNCER_PORT };
    let reporting = patroni.server(standbys[0]);
    let workload = workload::start((0..SERVERS).map(pool).collect(), reporting.address, scale);
    let reader =
        until("the standby responds", DATA_TIMEOUT, || superuser(&reporting.socket, "postgres"))
            .await;
    until("the clients write", DATA_TIMEOUT, || query_value(&reader, "TABLE orders LIMIT 1")).await;
    let probe = WriteProbe::start((0..SERVERS).map(|i| patroni.server(i).address).collect(), 1);
    await_writes(&probe).await;
    let slow_down = |i: usize| {
        let all = process::in_directory(&patroni.server(standbys[i]).data_dir);
        let startup = all.into_iter().find(|process| process.title().contains(": startup "));
        SlowReplay::of_process(startup.expect("the standby runs"), REPLAY_PAUSE)
    };
    let mut slow = Vec::new();
    for standby in &standbys[..case.lag.slow_standbys()] {
        let socket = patroni.server(*standby).socket;
        slow.push(superuser(&socket, "postgres").await.expect("the standby responds"));
    }
    let lag = create_lag(case.lag, [conn, reader], slow_down, scale).await;

    let observer = Observer::start(&workload, slow).await;
    match case.fault {
        Fault::Switchover => patroni.switch_over(primary).await,
        Fault::KillStandby => patroni.hosts().kill(standbys[1]),
        _ => patroni.hosts().kill(primary),
    }
    let measured = observer.finish(&probe, &workload).await;
    measured.log(&format!("{} with Patroni", case.name));

    drop(lag);
    let rows = probe.stop().await;
    let (_, conn) = until("a primary", DATA_TIMEOUT, || system::primary(patroni)).await;
    assert_eq!(count_lost_rows(&rows, &conn).await, 0, "acknowledged rows were lost");
    measured
}
