//! A listener gets every notification, or is disconnected.

use super::*;
use crate::sessions::{connect_with_notices, next_notice};

/// Commits a transaction with this expression on the old primary, and waits for its replay.
async fn commit_and_replay(failover: &Failover, expression: &str) {
    let commit = &format!(
        "SELECT txid_current()::text, pg_logical_emit_message(true, 'test', ''), {expression}"
    );
    let xid = query_value(&failover.admin, commit).await;
    let replayed = format!("SELECT txid_visible_in_snapshot({xid}, txid_current_snapshot())::text");
    let standby = failover.new.superuser().await;
    until("the record is replayed", async || query_value(&standby, &replayed).await == "true")
        .await;
}

/// Declares, as the agent does, that all commits have signaled, and waits until `count` listeners
/// have seen that.
async fn allow_marks(failover: &Failover, count: usize) {
    let declare = "SELECT clock_timestamp()::text FROM pg_advisory_lock_shared(1903521651, \
        pg_snapshot_xmax(pg_current_snapshot())::text::int)";
    for sql in [declare, "SELECT now()::text", "SELECT now()::text"] {
        let now = query_value(&failover.admin, sql).await;
        until_backends(
            &failover.admin,
            count,
            &format!("query_start > '{now}'::timestamptz + '30 ms'"),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listeners_migrate_before_senders_continue() {
    let failover = Failover::start(false, "").await;
    let (mut listeners, mut senders) = (Vec::new(), Vec::new());
    for port in failover.ports.repeat(2) {
        let (client, notifications) = connect_with_notices(port).await;
        client.batch_execute("LISTEN news").await.expect("run LISTEN");
        listeners.push((client, notifications));
        senders.push(RawClient::connect(port).await);
    }
    senders[0].run("Q BEGIN; NOTIFY news, 'before'").await;
    let drain = failover.proxy.drain(routes_with_primary(1, &failover.link.endpoint));
    tokio::join!(drain, senders[0].run("Q COMMIT"));
    for sender in &mut senders {
        sender.start("Q NOTIFY news, 'after'").await;
    }
    commit_and_replay(&failover, "'the agent'").await;
    allow_marks(&failover, listeners.len()).await;
    failover.old.stop();
    let _agent = failover.promote().await;
    failover.activate();
    for (client, notifications) in &mut listeners {
        assert_eq!(next_notice(notifications).await, "before");
        for _ in &senders {
            assert_eq!(next_notice(notifications).await, "after");
        }
        assert_eq!(query_value(client, PORT_QUERY).await, failover.new.port.to_string());
    }
    assert_eq!(
        RawClient::connect(failover.ports[1]).await.run("Q SELECT pg_listening_channels()").await,
        "TC<I>"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_that_may_have_missed_a_notification_is_disconnected() {
    for (is_planned, has_signaled, on_old, on_new) in [
        (false, false, "", ""),
        (true, false, "", ""),
        (true, true, "pg_notify('news', '')", ""),
        (true, true, "", "NOTIFY news"),
    ] {
        let failover = Failover::start(false, "").await;
        let mut listeners = Vec::new();
        for port in failover.ports {
            listeners.push(RawClient::after(port, "Q LISTEN news").await);
        }
        if is_planned {
            failover.proxy.drain(routes_with_primary(1, &failover.link.endpoint)).await;
        } else {
            until_backends(&failover.admin, 3, "state = 'idle' AND query = '-- LISTEN news'").await;
        }
        if has_signaled {
            allow_marks(&failover, listeners.len()).await;
        }
        failover.link.cut();
        if !on_old.is_empty() {
            commit_and_replay(&failover, on_old).await;
        }
        let agent = failover.promote().await;
        agent.batch_execute(on_new).await.expect(on_new);
        failover.activate();
        for mut listener in listeners {
            assert_eq!(listener.replies().await, "[57P01]");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooled_listener_that_loses_its_transaction_is_disconnected() {
    let failover = Failover::start(false, "").await;
    let mut listener = RawClient::after(failover.ports[1], "Q LISTEN news").await;
    failover.proxy.drain(routes_with_primary(1, &failover.link.endpoint)).await;
    commit_and_replay(&failover, "'the agent'").await;
    allow_marks(&failover, 1).await;
    // The switchover is canceled.
    failover.proxy.set_routes(routes_with_primary(1, &failover.link.endpoint));
    assert_eq!(listener.run("Q BEGIN").await, "C<T>");
    failover.link.cut();
    let _agent = failover.promote().await;
    failover.activate();
    assert_eq!(listener.replies().await, "[57P01]");
}
