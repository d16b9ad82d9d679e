//! A standby whose host sorts text unlike the primary's.

use quorate_harness::{HEAL_TIMEOUT, Node, until};

use super::{RO, SERVER_NAME_SQL, connect_client, port, start};

/// Makes every standby seem to have other collation libraries, and to sort `C.UTF-8` differently.
pub(crate) const OTHER_LIBRARIES: &str = "
ALTER FUNCTION pg_collation_actual_version RENAME TO real_version;
CREATE FUNCTION pg_catalog.pg_collation_actual_version(oid) RETURNS text LANGUAGE sql
 AS 'SELECT real_version($1) || repeat(''.1'', pg_is_in_recovery()::int)';
ALTER FUNCTION chr RENAME TO real_chr;
CREATE FUNCTION pg_catalog.chr(int) RETURNS text LANGUAGE sql
 AS 'SELECT real_chr(CASE WHEN pg_is_in_recovery() AND $1 > 65535 THEN 1 ELSE $1 END)'";

async fn is_replica(node: &Node) -> bool {
    node.http_get("/replica").await.is_some_and(|reply| reply.split(' ').nth(1) == Some("200"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_other_collations_gets_no_reads() {
    let cluster = start("collations").await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let upgraded = standbys[0];
    let name = cluster.superuser(upgraded.index).await.must(SERVER_NAME_SQL).await;
    // Only the next run of that server has the other libraries.
    let admin = cluster.superuser(primary.index).await;
    let is_upgraded = format!(
        "(current_setting($$cluster_name$$) = $${name}$$ AND pg_postmaster_start_time() > $${}$$ \
         AND to_regclass($$public.downgraded$$) IS NULL)",
        admin.must("SELECT now()").await
    );
    admin.must(&OTHER_LIBRARIES.replace("pg_is_in_recovery()", &is_upgraded)).await;
    let standby = cluster.superuser(upgraded.index).await;
    until("the standby has replayed that", HEAL_TIMEOUT, || async {
        (standby.must("SELECT to_regproc('real_chr') IS NULL").await == "f").then_some(())
    })
    .await;
    let gets_sessions = || async {
        // The second session goes to the standby that has none.
        let first = connect_client(port(primary, RO)).await;
        let second = connect_client(port(primary, RO)).await;
        first.must(SERVER_NAME_SQL).await == name || second.must(SERVER_NAME_SQL).await == name
    };

    let restarted = cluster.hactl(&["restart", &upgraded.member, "--yes"]).await;
    assert_eq!(restarted.code, 0, "{restarted:?}");
    until("a switchover to it is refused", HEAL_TIMEOUT, || async {
        assert!(!is_replica(upgraded).await, "its health check passes");
        let run = cluster.hactl(&["switchover", "--to", &upgraded.member, "--dry-run"]).await;
        (run.code != 0 && (run.stdout + &run.stderr).contains("mismatch")).then_some(())
    })
    .await;
    until("the proxy avoids it", HEAL_TIMEOUT, || async { (!gets_sessions().await).then_some(()) })
        .await;
    assert!(is_replica(standbys[1]).await);
    let direct = connect_client(upgraded.sql()).await;
    until("its clients are disconnected", HEAL_TIMEOUT, || async {
        direct.rows("SELECT 1").await.err()
    })
    .await;

    admin.must("CREATE TABLE public.downgraded ()").await;
    until("it serves reads again", HEAL_TIMEOUT, || async {
        (is_replica(upgraded).await && gets_sessions().await).then_some(())
    })
    .await;
}
