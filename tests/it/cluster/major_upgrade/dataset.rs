//! Data with every kind of storage that an upgrade must carry over, and its verification.

use std::collections::BTreeMap;
use std::process::Command;

use quorate_harness::{Cluster, Conn, Node, SUPERUSER_PASSWORD, superuser};
use quorate_testkit::majors;

/// Directory of the tablespace on each node's private disk.
pub const TABLESPACE_DIR: &str = "tablespace";
const SECOND_DATABASE: &str = "second db";
const DATABASES: [&str; 2] = ["postgres", SECOND_DATABASE];
/// The first major version that has `pg_amcheck`.
const AMCHECK_MAJOR_MIN: u32 = 14;

/// Autovacuum is off for `orders`, so only the upgrade can have analyzed it.
const SCHEMA: &str = "
    CREATE EXTENSION amcheck;
    CREATE EXTENSION hstore VERSION '1.4';
    CREATE SCHEMA shop;
    CREATE TYPE shop.state AS ENUM ('open', 'paid');
    CREATE TABLE shop.orders (
        id bigserial PRIMARY KEY, customer int, region int, state shop.state, tags int[],
        place point, attributes hstore, code text
    ) WITH (autovacuum_enabled = off);
    INSERT INTO shop.orders (customer, region, state, tags, place, attributes, code)
        SELECT n % 100, n % 10, 'open', ARRAY[n % 7, n % 11], point(n, n % 50),
            hstore('n', n::text), md5(n::text)
        FROM generate_series(1, 3000) n;
    CREATE INDEX ON shop.orders USING hash (code);
    CREATE INDEX ON shop.orders USING gin (tags);
    CREATE INDEX ON shop.orders USING gist (place);
    CREATE INDEX ON shop.orders USING spgist (code);
    CREATE INDEX ON shop.orders USING brin (id);
    CREATE INDEX ON shop.orders (customer) TABLESPACE depot WHERE state = 'open';
    CREATE STATISTICS shop.by_region (ndistinct) ON customer, region FROM shop.orders;
    CREATE TABLE shop.events (day int, n int, PRIMARY KEY (day, n)) PARTITION BY RANGE (day);
    CREATE TABLE shop.early PARTITION OF shop.events FOR VALUES FROM (0) TO (50) TABLESPACE depot;
    CREATE TABLE shop.late PARTITION OF shop.events DEFAULT;
    INSERT INTO shop.events SELECT n % 100, n FROM generate_series(1, 3000) n;
    CREATE TABLE shop.documents (id int PRIMARY KEY, body text);
    INSERT INTO shop.documents
        SELECT d, string_agg(md5((d * n)::text), '' ORDER BY n)
        FROM generate_series(1, 10) d, generate_series(1, 1000) n GROUP BY d;
    CREATE MATERIALIZED VIEW shop.totals AS SELECT region, count(*) FROM shop.orders GROUP BY 1;
    SELECT lo_from_bytea(0, convert_to(body, 'UTF8')) FROM shop.documents";

/// A lock and an update from two subtransactions put a multixact into each row.
const MULTIXACTS: &str = "
    BEGIN;
    SELECT FROM shop.orders WHERE id % 5 = 0 FOR KEY SHARE;
    SAVEPOINT locked;
    UPDATE shop.orders SET state = 'paid' WHERE id % 10 = 0;
    COMMIT";

const RELATIONS: [&str; 6] = [
    "shop.orders",
    "shop.early",
    "shop.late",
    "shop.documents",
    "shop.totals",
    "(SELECT oid, lo_get(oid) FROM pg_largeobject_metadata)",
];

/// Row count and hash of each relation, and results of index scans.
pub type Checksums = BTreeMap<String, String>;

async fn connect(node: &Node, database: &str) -> Conn {
    let mut config = superuser(node);
    config.dbname(database);
    Conn::open(&config).await.unwrap_or_else(|e| panic!("{database} on {}: {e:?}", node.member))
}

/// Creates the directory of the tablespace. Call it before the node starts.
pub fn create_tablespace_dir(node: &Node) {
    node.add_private_disk();
    let dir = node.private_disk().join(TABLESPACE_DIR);
    quorate_testkit::Capability::Root.require();
    let created = Command::new("install").args(["-d", "-o", "postgres"]).arg(dir).status();
    assert!(created.expect("install").success());
}

pub async fn load(cluster: &Cluster) {
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    let location = primary.private_disk_mount_point().join(TABLESPACE_DIR);
    let mut schema = SCHEMA.to_owned();
    // An upgrade to 14 refuses tablespaces.
    if quorate_testkit::majors::upgrade_pair().1 == 14 {
        schema = schema.replace(" TABLESPACE depot", "");
    } else {
        conn.must(&format!("CREATE TABLESPACE depot LOCATION '{}'", location.display())).await;
    }
    conn.must(&format!("CREATE DATABASE \"{SECOND_DATABASE}\"")).await;
    for database in DATABASES {
        let conn = connect(primary, database).await;
        for sql in [schema.as_str(), "VACUUM shop.events", MULTIXACTS] {
            conn.must(sql).await;
        }
    }
}

/// Changes the linked files in place, and uses the sequence, whose value must have been kept.
pub async fn update_and_vacuum(cluster: &Cluster) {
    let primary = cluster.primary().await;
    for database in DATABASES {
        let conn = connect(primary, database).await;
        conn.must(
            "INSERT INTO shop.orders (customer, state) VALUES (1, 'open');
             UPDATE shop.orders SET customer = customer + 1 WHERE id % 3 = 0;
             DELETE FROM shop.events WHERE n % 2 = 0;
             UPDATE shop.documents SET body = body || 'x' WHERE id < 4",
        )
        .await;
        conn.must("VACUUM FREEZE shop.orders, shop.events, shop.documents").await;
    }
}

pub async fn checksums(node: &Node) -> Checksums {
    let mut checksums = Checksums::new();
    for database in DATABASES {
        let conn = connect(node, database).await;
        for relation in RELATIONS {
            let sql = format!(
                "SELECT count(*) || ' ' || md5(string_agg(md5(t::text), '' ORDER BY md5(t::text))) \
                 FROM {relation} t"
            );
            checksums.insert(format!("{database}: {relation}"), conn.must(&sql).await);
        }
        // amcheck covers only B-trees.
        conn.must("SET enable_seqscan = off").await;
        for condition in
            ["code = md5('7')", "tags @> '{3}'", "place <@ box '(0,0),(900,9)'", "code ^@ 'a'"]
        {
            let sql = format!("SELECT sum(id) FROM shop.orders WHERE {condition}");
            checksums.insert(format!("{database}: {condition}"), conn.must(&sql).await);
        }
    }
    checksums
}

pub async fn amcheck(node: &Node, major: u32) {
    if major < AMCHECK_MAJOR_MIN {
        return;
    }
    let mut command = Command::new(majors::bin_dir(major).expect("binaries").join("pg_amcheck"));
    command.args(["--heapallindexed", "--username", "postgres", "--host"]).arg(node.socket_dir());
    command.args(["--port", &node.sql().port.to_string()]).env("PGPASSWORD", SUPERUSER_PASSWORD);
    command.args(DATABASES.map(|database| format!("--database=\"{database}\"")));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("the task does not panic").expect("run pg_amcheck");
    let is_clean = output.status.success() && output.stdout.is_empty() && output.stderr.is_empty();
    assert!(is_clean, "pg_amcheck on {}: {output:?}", node.member);
}

pub async fn expect_statistics_and_extensions_updated(cluster: &Cluster) {
    let primary = cluster.primary().await;
    for database in DATABASES {
        let conn = connect(primary, database).await;
        for sql in [
            "SELECT count(*) > 0 FROM pg_stats WHERE tablename = 'orders'",
            "SELECT count(*) > 0 FROM pg_stats_ext WHERE n_distinct IS NOT NULL",
            "SELECT bool_and(installed_version = default_version) FROM pg_available_extensions",
        ] {
            assert_eq!(conn.must(sql).await, "t", "{database}: {sql}");
        }
    }
}
