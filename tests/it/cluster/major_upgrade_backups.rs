//! Backups, PITR and standby clusters across a major version upgrade.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, HactlOutput, Options, hactl_bin, restored, until, write_file,
};
use quorate_testkit::majors;
use serde_json::Value;

use super::major_upgrade::fixture::Fixture;

const MARKS: &str = "SELECT current_setting('server_version_num')::int / 10000 || ':' || \
                     string_agg(name, ' ' ORDER BY at) FROM marks";

/// A cluster that is backed up to a directory, and its key as exported before any upgrade.
struct BackedUpCluster {
    fixture: Fixture,
    dir: tempfile::TempDir,
}

impl BackedUpCluster {
    async fn start(name: &str, options: Options) -> Option<Self> {
        let dir = restored::repository_dir();
        let member = vec![restored::backup_section(dir.path(), 24)];
        let fixture = Fixture::start(name, Options { member, ..options }).await?;
        let this = Self { fixture, dir };
        this.sql("CREATE TABLE marks (name text, at timestamptz DEFAULT now())").await;
        // The dataset's tablespace triggers a backup of the primary. Only the nodes can see its disk,
        // so `hactl backup now` cannot take that backup.
        until("the primary has taken a base backup", HEAL_TIMEOUT, || async {
            this.sql("CHECKPOINT").await;
            let list = this.hactl(&["backup", "list", "-o", "json"]).await.json()?;
            let newest = list[0]["backups"].as_array()?.last()?;
            (newest["standby"] == false && list[0]["to_unix_ms"].is_u64()).then_some(())
        })
        .await;
        write_file(&this.key_file(), &this.must(&["backup", "key"]).await.stdout, 0o600);
        Some(this)
    }

    fn cluster(&self) -> &Cluster {
        &self.fixture.cluster
    }

    fn key_file(&self) -> PathBuf {
        self.dir.path().join("key")
    }

    async fn sql(&self, sql: &str) -> String {
        self.cluster().superuser(self.cluster().primary().await.index).await.must(sql).await
    }

    /// Commits a mark, and returns a time just after it.
    async fn mark(&self, name: &str) -> String {
        self.sql(&format!("INSERT INTO marks VALUES ('{name}')")).await;
        self.sql("SELECT clock_timestamp()::text").await
    }

    /// Runs `hactl` as on the primary's node.
    async fn hactl(&self, arguments: &[&str]) -> HactlOutput {
        let config = self.cluster().primary().await.config();
        let config = ["--config", config.to_str().expect("UTF-8")];
        self.cluster().hactl(&[arguments, &config].concat()).await
    }

    async fn must(&self, arguments: &[&str]) -> HactlOutput {
        let output = self.hactl(arguments).await;
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
        output
    }

    async fn list(&self) -> Value {
        self.must(&["backup", "list", "-o", "json"]).await.json().expect("JSON")
    }

    /// Waits for the automatic base backup after an upgrade, and returns the list of backups.
    async fn wait_for_new_backup(&self) -> Value {
        until("the new version has a base backup", HEAL_TIMEOUT, || async {
            let list = self.list().await;
            let has_backup = list[0]["backups"][0].is_object() && list[0]["to_unix_ms"].is_u64();
            (list[0]["created_by"].is_object() && has_backup).then_some(list)
        })
        .await
    }

    /// Restores from the repository `site` with only the exported key, on a host with `versions`.
    fn try_restore(
        &self,
        site: &str,
        name: &str,
        versions: &[u32],
        target: &[&str],
    ) -> Result<PathBuf, String> {
        let path = |name: &str| self.dir.path().join(name);
        let config = format!("[[backup.repository]]\naddress = {:?}\n", path(site));
        write_file(&path("restore.toml"), &config, 0o600);
        let mut command = restored::isolated_command(hactl_bin());
        command.arg("restore").args(target).args(["--bin-dir", &majors::bin_template(versions)]);
        command.arg("--into").arg(path(name)).arg("--config").arg(path("restore.toml"));
        command.arg("--tablespaces").arg(path(&format!("{name}-tablespaces")));
        let output = command.arg("--key-file").arg(self.key_file()).output().expect("run hactl");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then(|| path(name)).ok_or(stderr)
    }

    /// Restores a target, and returns the result of each query.
    fn restore(&self, site: &str, name: &str, target: &[&str], queries: &[&str]) -> String {
        let versions = [self.fixture.from, self.fixture.to];
        let restored = self.try_restore(site, name, &versions, target);
        query(&restored.unwrap_or_else(|stderr| panic!("{target:?}: {stderr}")), queries)
    }
}

/// Starts a restored data directory with the binaries of its version, and runs the queries.
fn query(data: &Path, queries: &[&str]) -> String {
    let major = fs::read_to_string(data.join("PG_VERSION")).expect("read PG_VERSION");
    let bin = majors::bin_dir(major.trim().parse().expect("a version")).expect("binaries");
    let answer = |sql: &&str| {
        restored::query_with(data.to_str().expect("UTF-8"), sql, |name| bin.join(name).into())
    };
    queries.iter().map(answer).collect::<Vec<_>>().join("\n")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

/// Changes the permissions of `pg_wal` in the data directories from before an upgrade.
fn set_old_wal_mode(cluster: &Cluster, mode: u32) {
    for node in cluster.member_nodes() {
        let siblings = fs::read_dir(node.data_dir().with_file_name("")).expect("list").flatten();
        let old = siblings
            .map(|entry| entry.path())
            .find(|path| path.extension() == Some("old".as_ref()));
        let wal = old.expect("the old data is kept").join("pg_wal");
        fs::set_permissions(wal, fs::Permissions::from_mode(mode)).expect("change the mode");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_key_restores_times_before_and_after_an_upgrade() {
    let options = Options { nodes: 2, ..Options::default() };
    let Some(this) = BackedUpCluster::start("upgrade_backups", options).await else { return };
    let (cluster, from, to) = (this.cluster(), this.fixture.from, this.fixture.to);

    eprintln!("-- the backup processes miss the last commit and the whole upgrade");
    let mut processes = Vec::new();
    for node in cluster.member_nodes() {
        let process = node.backup_scheduler().expect("the backup process runs");
        process.freeze().await;
        processes.push(process);
    }
    let before = this.mark("before").await;
    this.fixture.must_upgrade(&[]).await;
    let after = this.mark("after").await;
    this.mark("last").await;
    this.fixture.wait_for_finalization().await;
    set_old_wal_mode(cluster, 0);
    processes.iter().for_each(|process| process.thaw());

    eprintln!(
        "-- a base backup follows, and the recovery window has no gap once the old WAL is readable"
    );
    let list = this.wait_for_new_backup().await;
    restored::wait_for_archive(cluster).await;
    let (new, old) = (&list[0], &list[1]);
    let upgraded_at = &new["created_by"]["at"];
    assert!(old["to_unix_ms"] != *upgraded_at && old["current"] == false, "{list}");
    set_old_wal_mode(cluster, 0o700);
    until("the old WAL is archived", HEAL_TIMEOUT, || async {
        (this.list().await[1]["to_unix_ms"] == *upgraded_at).then_some(())
    })
    .await;
    until("the package is stored", HEAL_TIMEOUT, || async {
        (this.list().await[0]["from_unix_ms"] == *upgraded_at).then_some(())
    })
    .await;
    let key = fs::read_to_string(this.key_file()).expect("read the key");
    assert_eq!(this.must(&["backup", "key"]).await.stdout, key);

    eprintln!("-- each time restores the version that ran then");
    let time = |at| ["--time", at];
    assert_eq!(this.restore("site", "old", &time(&before), &[MARKS]), format!("{from}:before"));
    assert_eq!(this.restore("site", "new", &[], &[MARKS]), format!("{to}:before after last"));
    let sums = this.sql(restored::CHECKSUMS).await;
    let others = |sums: &str| {
        sums.split(' ').filter(|sum| !sum.starts_with("public.marks=")).collect::<String>()
    };
    // This time is before the first base backup of the new version.
    let converted = this.restore("site", "between", &time(&after), &[MARKS, restored::CHECKSUMS]);
    let (marks, converted_sums) = converted.split_once('\n').expect("two results");
    assert_eq!((marks, others(converted_sums)), (&*format!("{to}:before after"), others(&sums)));
    let missing = this.try_restore("site", "none", &[to], &time(&before)).expect_err("no binaries");
    assert!(missing.contains(&format!("/{from}/bin")), "{missing}");
    let in_place = this.must(&["restore", "--in-place", "--dry-run", "--time", &before]).await;
    assert!(in_place.stdout.contains("This reverts the upgrade"), "{in_place:?}");

    eprintln!("-- both versions are checked, and the old backups can expire");
    this.must(&["backup", "check"]).await;
    let kept = this.must(&["backup", "retention"]).await.stdout;
    assert!(kept.contains(text(&new["backups"][0]["id"])), "{kept}");
    for backup in this.list().await[1]["backups"].as_array().expect("backups") {
        assert!(kept.contains(text(&backup["id"])), "{kept}");
        this.must(&["backup", "expire", text(&backup["id"]), "--yes"]).await;
    }
    let list = this.list().await;
    assert!(list[1].is_null() && list[0]["from_unix_ms"] != *upgraded_at, "{list}");
    let gone = this.try_restore("site", "none", &[from, to], &time(&after)).expect_err("expired");
    assert!(gone.contains("cannot be restored"), "{gone}");

    eprintln!("-- the new backup shares the old packs, so the check covers them");
    let old_packs = this
        .dir
        .path()
        .join("site")
        .join(text(&old["cluster"]))
        .join(text(&old["system"]))
        .join("pack");
    fs::remove_dir_all(old_packs).expect("remove the old packs");
    let checked = this.hactl(&["backup", "check"]).await;
    let names_pack = checked.stdout.contains(&format!(".{}", text(&old["system"])));
    assert!(checked.code != 0 && names_pack, "{checked:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn first_backup_after_an_upgrade_reuses_the_standbys_blocks() {
    let dir = restored::repository_dir();
    let member = vec![restored::backup_section(dir.path(), 24)];
    let options = Options { nodes: 2, member, ..Options::default() };
    let Some(fixture) = Fixture::prepare("upgrade_reuse", options.clone()) else { return };
    fixture.cluster.bring_up(&options).await;
    fixture.cluster.install_postgres(fixture.to);
    let this = BackedUpCluster { fixture, dir };
    let cluster = this.cluster();
    until("the first base backup is taken", HEAL_TIMEOUT, || async {
        let list = this.hactl(&["backup", "list", "-o", "json"]).await.json()?;
        list[0]["backups"][0].is_object().then_some(())
    })
    .await;
    write_file(&this.key_file(), &this.must(&["backup", "key"]).await.stdout, 0o600);
    this.sql(
        "CREATE TABLE noise WITH (autovacuum_enabled = off) AS SELECT \
         (SELECT string_agg(sha512(int4send(n * 16 + i)), '') FROM generate_series(1, 16) i) AS v \
         FROM generate_series(1, 50000) n",
    )
    .await;
    // This sets hint bits, after which the primary's pages differ from the standby's.
    let query = "SELECT sum(hashtext(v::text)) FROM noise";
    let sum = this.sql(query).await;
    this.sql("CHECKPOINT").await;
    let lsn = this.sql("SELECT pg_current_wal_lsn()").await;
    let standby = cluster.standbys().await[0];
    cluster
        .wait_for_result(standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'"), "t")
        .await;
    cluster.superuser(standby.index).await.must("CHECKPOINT").await;
    let config = standby.config();
    let taken =
        cluster.hactl(&["backup", "now", "--config", config.to_str().expect("UTF-8")]).await;
    assert_eq!(taken.code, 0, "{taken:?}");

    this.fixture.must_upgrade(&[]).await;
    let list = this.wait_for_new_backup().await;
    let old = list[1]["backups"].as_array().expect("backups");
    let uploaded = |backup: &Value| backup["new_bytes"].as_u64().expect("a size");
    let (first, full) = (uploaded(&list[0]["backups"][0]), old.iter().map(uploaded).sum::<u64>());
    eprintln!("uploaded {first} of {full} bytes");
    assert!(first < full / 10, "{list}");

    eprintln!("-- the new backup outlives the old ones");
    for backup in old {
        this.must(&["backup", "expire", text(&backup["id"]), "--yes"]).await;
    }
    restored::wait_for_archive(cluster).await;
    assert_eq!(this.restore("site", "new", &[], &[query]), sum);
    this.must(&["backup", "check"]).await;
}

mod major_upgrade {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn in_place_restore_crosses_an_upgrade() {
        let dir = restored::repository_dir();
        let member = vec![restored::backup_section(dir.path(), 0)];
        let options = Options { nodes: 2, member, ..Options::default() };
        let Some(fixture) = Fixture::prepare("upgrade_in_place", options.clone()) else { return };
        let this = BackedUpCluster { fixture, dir };
        let (cluster, from, to) = (this.cluster(), this.fixture.from, this.fixture.to);
        cluster.bring_up(&options).await;
        cluster.install_postgres(to);
        this.sql("CREATE TABLE marks (name text, at timestamptz DEFAULT now())").await;
        this.must(&["backup", "now", "--fast"]).await;
        let before = this.mark("before").await;
        this.mark("old").await;
        let new_parameter = if to >= 18 { "io_method=sync" } else { "work_mem=5MB" };
        this.fixture.must_upgrade(&["--set", new_parameter]).await;
        let after = this.mark("after").await;
        this.mark("new").await;
        restored::wait_for_archive(cluster).await;
        until("the package is stored", HEAL_TIMEOUT, || async {
            let list = this.list().await;
            (list[0]["from_unix_ms"].as_u64()? == list[0]["created_by"]["at"]).then_some(())
        })
        .await;

        for (time, marks) in
            [(&after, format!("{to}:before old after")), (&before, format!("{from}:before"))]
        {
            this.must(&["--timeout", "300s", "restore", "--in-place", "--yes", "--time", time])
                .await;
            assert_eq!(this.sql(MARKS).await, marks);
            cluster.wait_healthy().await;
        }
        assert!(cluster.nodes.iter().all(|node| node.data_major() == Some(from)));

        eprintln!("-- the backups continue, and a node needs no options to use them");
        this.mark("back").await;
        restored::wait_for_archive(cluster).await;
        for command in ["list", "key", "check", "retention", "timelines", "config"] {
            this.must(&["backup", command]).await;
        }
        let copy = this.dir.path().join("copy");
        let restore = ["restore", "--into", copy.to_str().expect("UTF-8"), "--time", &after];
        let discarded = this.hactl(&restore).await;
        assert!(discarded.code != 0 && discarded.stderr.contains("was reverted"), "{discarded:?}");
        this.must(&restore[..3]).await;
        assert_eq!(query(&copy, &[MARKS]), format!("{from}:before back"));
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn backups_continue_on_the_old_version_after_a_reversal() {
        let started = BackedUpCluster::start("upgrade_backups_back", Options::default());
        let Some(this) = started.await else { return };
        let (cluster, from, to) = (this.cluster(), this.fixture.from, this.fixture.to);
        this.mark("before").await;
        let primary = cluster.primary().await.index;
        let standby = cluster.nodes.iter().find(|node| node.index != primary).expect("a standby");
        this.fixture.must_upgrade(&["--keep-back", &standby.member]).await;
        let list = this.wait_for_new_backup().await;
        let discarded = this.mark("discarded").await;
        this.mark("later").await;
        restored::wait_for_archive(cluster).await;

        this.fixture.must_revert().await;
        this.mark("back").await;
        restored::wait_for_archive(cluster).await;
        assert_eq!(this.restore("site", "old", &[], &[MARKS]), format!("{from}:before back"));
        let target = ["--time", &discarded, "--system-id", text(&list[0]["system"])];
        let refused = this.try_restore("site", "none", &[from, to], &target[..2]);
        assert!(refused.as_ref().is_err_and(|text| text.contains("reverted")), "{refused:?}");
        let in_old = ["--time", &discarded, "--system-id", text(&list[1]["system"])];
        this.try_restore("site", "none", &[from, to], &in_old).expect_err("a discarded time");
        assert_eq!(
            this.restore("site", "new", &target, &[MARKS]),
            format!("{to}:before discarded")
        );
        cluster.wait_healthy().await;
        this.must(&["backup", "check"]).await;

        eprintln!("-- without readable records, the discarded time is still refused");
        let (old, new) = (in_old[3], target[3]);
        for system in [old, new] {
            for kind in ["committed", "reverted"] {
                let record = format!("site/main/{system}/upgrade/{old}-{new}/{kind}");
                fs::write(this.dir.path().join(record), "damaged").expect("damage a record");
            }
        }
        let refused = this.try_restore("site", "none", &[from, to], &in_old);
        assert!(refused.as_ref().is_err_and(|text| text.contains("may have run")), "{refused:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-majors"]
    async fn standby_cluster_follows_once_it_has_the_binaries() {
        let Some((from, to)) = majors::available_upgrade_pair() else { return };
        let dir = restored::repository_dir();
        let (key, backup) = (dir.path().join("key"), restored::backup_section(dir.path(), 24));
        let options = |control_plane, member| Options {
            control_plane,
            nodes: 2,
            member: vec![member],
            isolated: true,
            major: Some(from),
            ..Options::default()
        };
        let follows = backup.replace("[backup]", &format!("[backup]\nkey_file = {key:?}"));
        let one = options("one", backup);
        let two =
            Options { nodes: 3, ..options("two", format!("standby_cluster = true\n{follows}")) };
        let first = Cluster::prepare("upgrade_primary_cluster", &one);
        let second = Cluster::prepare("upgrade_standby_cluster", &two);
        let on_node = async |cluster: &Cluster, arguments: &[&str]| {
            let config = cluster.nodes[0].config();
            let config = ["--config", config.to_str().expect("UTF-8")];
            cluster.hactl(&[arguments, &config].concat()).await
        };
        let sql = async |cluster: &Cluster, sql: &str| {
            cluster.superuser(cluster.primary().await.index).await.must(sql).await
        };
        let wait_for_status = async |what: &str, wanted: &dyn Fn(&Value) -> bool| {
            until(what, 2 * HEAL_TIMEOUT, || async {
                wanted(second.status().await?.cluster()).then_some(())
            })
            .await;
        };
        let is_replaying = |cluster: &Value| cluster["members"][0]["following"].is_object();

        first.bring_up(&one).await;
        sql(&first, "CREATE TABLE marks AS SELECT 'before' AS name, now() AS at").await;
        assert_eq!(on_node(&first, &["backup", "now", "--fast"]).await.code, 0);
        write_file(&key, &on_node(&first, &["backup", "key"]).await.stdout, 0o600);
        second.nodes.iter().for_each(|node| node.start());
        wait_for_status("the standby cluster replays WAL", &|cluster| {
            cluster["standby"]["members_serving_reads"] == 3
        })
        .await;

        eprintln!("-- without the new binaries, the standby cluster says what to do");
        first.install_postgres(to);
        let upgrade = [
            "--timeout",
            "300s",
            "upgrade",
            "--yes",
            "--accept-stale-data",
            "--to",
            &to.to_string(),
        ];
        let upgraded = first.hactl(&upgrade).await;
        assert_eq!(upgraded.code, 0, "{upgraded:?}");
        sql(&first, "INSERT INTO marks VALUES ('after', now())").await;
        restored::wait_for_archive(&first).await;
        let hint = format!("install PostgreSQL {to}");
        wait_for_status("the status has a hint", &|cluster| cluster.to_string().contains(&hint))
            .await;
        let promote = ["cluster", "promote", "main", "--yes", "--accept-data-loss", "--dry-run"];
        let warned = on_node(&second, &promote).await;
        assert!(warned.stderr.contains("LOSES ALL TRANSACTIONS"), "{warned:?}");
        let refused = on_node(&second, &promote[..4]).await;
        assert!(refused.code != 0 && refused.stderr.contains("ends at the upgrade"), "{refused:?}");

        eprintln!("-- with them it follows, and can be promoted");
        let (late, others) = second.nodes.split_last().expect("three nodes");
        others.iter().for_each(|node| node.install_postgres(to));
        wait_for_status("the standby cluster replays the new version", &|cluster| {
            let is_new = others.iter().all(|node| node.data_major() == Some(to));
            is_new
                && is_replaying(cluster)
                && (0..others.len()).all(|at| !cluster["members"][at].to_string().contains(&hint))
        })
        .await;
        for node in &second.nodes {
            let restores = node.daemon_log().matches("restoring a base backup for the").count();
            assert_eq!(restores, 1, "{} copied the data again", node.member);
        }
        for node in first.member_nodes() {
            node.kill_everything().await;
        }
        let promoted = on_node(&second, &promote[..5]).await;
        assert!(promoted.code == 0 && !promoted.stderr.contains("LOSES"), "{promoted:?}");
        assert_eq!(sql(&second, MARKS).await, format!("{to}:before after"));

        eprintln!(
            "-- a member that has missed the upgrade cannot stop the cluster, and serves no old rows"
        );
        let config = late.config();
        let demote =
            ["cluster", "demote", "main", "--yes", "--config", config.to_str().expect("UTF-8")];
        let refused = second.hactl(&demote).await;
        assert!(refused.stderr.contains("another system identifier"), "{refused:?}");
        assert!(promoted.stderr.contains("has not followed the upgrade"), "{promoted:?}");
        wait_for_status("its server stops", &|_| !late.data_dir().join("postmaster.pid").exists())
            .await;
        assert_eq!(sql(&second, MARKS).await, format!("{to}:before after"));
    }
}
