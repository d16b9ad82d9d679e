//! Tests of driver calls that are canceled midway, as when the agent has more urgent work.

use std::future::{Future, poll_fn};
use std::task::Poll;

use quorate_agent::driver::{Error, Maintenance, MaintenanceInput, PrimaryRole};
use quorate_types::Epoch;

use super::harness::*;

/// Polls `work` until the condition holds, then drops it.
async fn cancel_when<T>(work: impl Future<Output = T>, mut condition: impl FnMut() -> bool) {
    let mut work = Box::pin(work);
    let canceled = poll_fn(|context| match condition() {
        true => Poll::Ready(true),
        false => work.as_mut().poll(context).map(|_| false),
    });
    assert!(canceled.await, "the future completed before it could be canceled");
}

/// A barrier that is canceled between the reload and the check of the walsenders does not
/// count, and writes stay closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_barrier_is_repeated() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let duty = maintenance_duty(&["b"]);
    retry_until_ready("maintenance", || a.db.maintain(&duty)).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let (config, spec) = (sync_config(2, &["b"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let walsender = || async {
        let status = a.session().primary_status().await.unwrap();
        status
            .walsenders
            .iter()
            .find(|w| w.application_name == "b")
            .map(|w| (w.pid, w.sync_priority))
    };
    let names = "synchronous_standby_names";
    let in_force = async |wanted: &str| {
        eventually("synchronous_standby_names is applied", || async {
            let found = a.session().setting(names).await.unwrap();
            (found.as_deref() == Some(wanted)).then_some(())
        })
        .await;
    };
    let before = eventually("b streams again", walsender).await;
    let mut session = a.session();
    session.query(&format!("ALTER SYSTEM SET {names} = ''")).await.unwrap();
    session.reload().await.unwrap();
    in_force("").await;

    // This lock blocks new sessions until it is released.
    session.query("BEGIN").await.unwrap();
    session.query("LOCK TABLE pg_authid IN ACCESS EXCLUSIVE MODE").await.unwrap();
    {
        let work = a.db.confirm_sync(Epoch(2), &config, true, &spec);
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                found = session.setting(names) => {
                    if found.unwrap() == Some(config.standby_names_setting()) {
                        break;
                    }
                }
                done = &mut work => panic!("the call was not blocked by the lock: {done:?}"),
            }
        }
    }
    session.query("ROLLBACK").await.unwrap();
    in_force(&config.standby_names_setting()).await;
    let opened = a.db.open_writes(Epoch(2), &config, &spec).await;
    assert!(matches!(opened, Err(Error::Unconfirmed(_))), "{opened:?}");
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!(walsender().await, Some(before));
    retry_until_ready("open", || a.db.open_writes(Epoch(2), &config, &spec)).await;

    // Writes cannot be opened after the setting was changed, either.
    session.query(&format!("ALTER SYSTEM SET {names} = ''")).await.unwrap();
    session.reload().await.unwrap();
    in_force("").await;
    let opened = a.db.open_writes(Epoch(2), &config, &spec).await;
    assert!(matches!(opened, Err(Error::Unconfirmed(_))), "{opened:?}");
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!(walsender().await, Some(before));
}

/// If maintenance is canceled between writing the settings and reloading them, the next run reloads
/// them. The revision is not reported as applied before that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_settings_are_reloaded() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let duty = maintenance_duty(&[]);
    let first = retry_until_ready("maintenance", || a.db.maintain(&duty)).await;
    assert_eq!(first.settings.revision, 1);
    let file = a.settings.layout.pgdata.join("quorate.spec.conf");
    // The write and the reload can happen within one poll, and the cancellation is then too late.
    for revision in 2..30 {
        let value = format!("{}MB", revision + 3);
        let mut wanted = MaintenanceInput { revision, ..maintenance_duty(&[]) };
        wanted.spec.parameters.insert("work_mem".into(), value.clone());
        let line = format!("work_mem = '{value}'");
        let written = || std::fs::read_to_string(&file).unwrap().contains(&line);
        cancel_when(a.db.maintain(&wanted), written).await;
        let when_canceled = a.session().setting("work_mem").await.unwrap();
        let upkeep = retry_until_ready("maintenance", || a.db.maintain(&wanted)).await;
        assert_eq!(upkeep.settings.revision, revision);
        assert_eq!(a.session().setting("work_mem").await.unwrap().as_ref(), Some(&value));
        if when_canceled != Some(value) {
            return;
        }
    }
    panic!("no cancellation came between the write and the reload");
}
