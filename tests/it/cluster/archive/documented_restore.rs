//! Tests that restore a whole cluster by running the commands in the manual.

use std::path::Path;
use std::process::Command;

use quorate_backup::Repositories;
use quorate_backup::repositories::OpenRepository;
use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Node, Options, postgres_program, restored, until,
};

use super::wal_archive::TestArchive;
use crate::terminal::Terminal;

/// Returns the shell blocks of a manual section, each with its first line, which says where to run
/// it.
pub(super) fn shell_blocks<'a>(manual: &'a str, heading: &str) -> Vec<(&'a str, Vec<&'a str>)> {
    let section = manual.split(heading).nth(1).expect("find the heading in the manual");
    let mut blocks = Vec::new();
    let mut block: Option<Vec<&str>> = None;
    for line in section.lines().take_while(|line| !line.starts_with('#') || line.starts_with("# "))
    {
        // Blocks in a list are indented.
        let line = line.strip_prefix("   ").unwrap_or(line);
        match (line, &mut block) {
            ("```sh", None) => block = Some(Vec::new()),
            ("```", Some(lines)) => {
                let location = lines.remove(0).trim_start_matches("# ");
                blocks.push((location, std::mem::take(lines)));
                block = None;
            }
            (_, Some(lines)) => lines.push(line),
            (_, None) => {}
        }
    }
    blocks
}

/// Replaces the manual's example paths and time with those of this test.
struct Substitutions<'a> {
    store: &'a TestArchive,
    node: &'a Node,
    time: &'a str,
}

impl Substitutions<'_> {
    fn substitute(&self, text: &str) -> String {
        let path = |path: &Path| path.to_str().expect("UTF-8").to_owned();
        let data = self.node.data_dir();
        let run = path(&self.store.run_dir());
        let mut text = text.to_owned();
        for (manual, here) in [
            (
                "/usr/lib/postgresql/15/bin",
                path(postgres_program("postgres").parent().expect("a directory")),
            ),
            ("'/tmp'", format!("'{run}'")),
            ("-h /tmp", format!("-h {run}")),
            ("/tmp/restored", format!("{run}/restored")),
            ("/root/key.txt", format!("{run}/key.txt")),
            ("/backup/base", path(&self.store.base())),
            ("/backup/wal", path(&self.store.wal())),
            ("/var/lib/quorate/main", path(&data)),
            ("/var/lib/quorate", path(data.parent().expect("a parent directory"))),
            ("/etc/quorate/hanode.toml", path(&self.node.config())),
            ("2026-12-01 12:00:00+00", self.time.to_owned()),
        ] {
            text = text.replace(manual, &here);
        }
        text
    }

    /// Runs commands as root, preceded by the variable definitions in `names`.
    async fn shell(&self, names: &str, commands: &str) {
        let script = self.substitute(&format!("{names}\n{commands}"));
        let mut command = Command::new("timeout");
        command.args(["60", "bash", "-e", "-c", &script]).current_dir("/");
        let output = tokio::task::spawn_blocking(move || command.output().expect("bash")).await;
        let output = output.expect("join the blocking task");
        let log = std::fs::read_to_string(self.store.run_dir().join("restored.log"));
        assert!(output.status.success(), "{script}\n{output:?}\n{}", log.unwrap_or_default());
    }
}

/// Runs a `hactl` command line non-interactively.
async fn hactl(cluster: &Cluster, line: &str) {
    let spec = cluster.dir().join("spec.toml");
    let line = line.replace("spec.toml", spec.to_str().expect("UTF-8"));
    let (line, into) = line.split_once(" > ").unwrap_or((&line, ""));
    let mut arguments: Vec<&str> = line.split_whitespace().skip(1).collect();
    if matches!(arguments[..], ["cluster", "remove" | "adopt", ..] | ["backup", "resume", ..]) {
        arguments.push("--yes");
    }
    let done = cluster.must(&arguments).await;
    if !into.is_empty() {
        std::fs::write(into, done.stdout).expect("write the command's output");
    }
}

/// Waits until the node's tables have these checksums. A standby that streams may still have WAL to
/// replay.
async fn wait_for_checksums(cluster: &Cluster, node: &Node, sums: &str) {
    until(&format!("{} has the checksums {sums}", node.name), HEAL_TIMEOUT, || async {
        let rows = cluster.superuser(node.index).await.rows(restored::CHECKSUMS).await.ok()?;
        (rows.first()?.first()? == sums).then_some(())
    })
    .await;
}

pub(super) fn read_manual(page: &str) -> String {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    std::fs::read_to_string(manual).expect("read the manual")
}

/// Runs blocks of the manual on the nodes that they specify. `names` is the line that defines the
/// path variables.
async fn run_blocks(
    cluster: &Cluster,
    store: &TestArchive,
    time: &str,
    names: &str,
    blocks: &[(&str, Vec<&str>)],
) {
    let a = cluster.node_of("a");
    let at = |node| Substitutions { store, node, time };
    for (location, lines) in blocks {
        eprintln!("-- {location}: {lines:#?}");
        match *location {
            "on n1, as root" if lines[0].starts_with("hactl ") => {
                for line in lines {
                    let line = at(a).substitute(line);
                    match line.starts_with("hactl ") {
                        true => {
                            hactl(cluster, &format!("{line} --config {}", a.config().display()))
                                .await
                        }
                        false => at(a).shell("", &line).await,
                    }
                }
            }
            "on n1, as root" => at(a).shell(names, &lines.join("\n")).await,
            "anywhere" => {
                for line in lines {
                    // The manual's members n1, n2 and n3 are a, b and c here.
                    let line = line
                        .replace("--primary n1", "--primary a")
                        .replace(r#""n1", "n2", "n3""#, r#""a", "b", "c""#);
                    if line.starts_with("hactl ") {
                        hactl(cluster, &line).await;
                        continue;
                    }
                    let spec = cluster.dir().join("spec.toml");
                    let line = line.replace("spec.toml", spec.to_str().expect("UTF-8"));
                    at(a).shell("", &line).await;
                }
            }
            "on every node, as root" => {
                for line in lines {
                    if line.starts_with("systemctl stop") {
                        // Stop all at once: the last node alone would wait for a leader.
                        let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
                        tokio::join!(a.stop(), b.stop(), c.stop());
                        continue;
                    }
                    for node in &cluster.nodes {
                        match line.starts_with("systemctl start") {
                            true => node.start(),
                            false => at(node).shell("", line).await,
                        }
                    }
                }
            }
            other => panic!("unknown location in a shell block: {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_pitr_from_archive_works() {
    let store = TestArchive::new();
    let options = Options { parameters: store.parameters(), ..Options::default() };
    let cluster = Cluster::start("documented_pitr", &options).await;
    let cluster = &cluster;
    store.take_base_backup(cluster).await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("CREATE TABLE goods AS SELECT generate_series(1, 1000) AS id").await;
    conn.must(
        "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION feed \
         WITH (connect = false, synchronous_commit = on); ALTER SUBSCRIPTION feed ENABLE",
    )
    .await;
    let time = conn.must("SELECT clock_timestamp()").await;
    let sums = restored::checksums(&conn).await;
    conn.must("DELETE FROM goods WHERE id > 10").await;
    drop(conn);
    store.wait_until_archived(cluster).await;

    let manual = read_manual("reference/backup-tools.md");
    let restore = shell_blocks(&manual, "## Point-in-time recovery (PITR)");
    let back = shell_blocks(&manual, "## Restore the whole cluster");
    assert_eq!(
        (restore.len(), back.len()),
        (1, 6),
        "the number of steps in the manual has changed"
    );
    let names = restore[0].1[0];
    run_blocks(cluster, &store, &time, names, &[&restore[..], &back].concat()).await;
    let status = cluster.wait_healthy().await;
    assert_eq!(status.primary().as_deref(), Some("a"));
    for node in &cluster.nodes {
        wait_for_checksums(cluster, node, &sums).await;
    }
    let log = std::fs::read_to_string(store.run_dir().join("restored.log")).expect("read the log");
    assert!(!log.contains("subscription \"feed\""), "{log}");
    let conn = cluster.superuser(cluster.node_of("a").index).await;
    assert_eq!(conn.must("SELECT subenabled FROM pg_subscription").await, "f");
}

/// Changes the owner of the repository in `dir` while the prompt of `hactl backup resume` is open.
async fn assert_resume_notices_another_owner(cluster: &Cluster, dir: &Path, key: &Path) {
    let printed = std::fs::read_to_string(key).expect("read the key");
    let [key, config] = [key, &cluster.nodes[0].config()].map(|path| path.display().to_string());
    let arguments = ["backup", "resume", "--key-file", &key, "--config", &config];
    let mut prompt = Terminal::run(cluster.hactl_command(&arguments), 300);
    prompt.wait_for_text("IT STOPS").await;
    let system = "SELECT system_identifier FROM pg_control_system()";
    let prefix = format!("main/{}", cluster.superuser(0).await.must(system).await);
    let repository = Repositories::directory(&dir.join("site")).expect("open").with_prefix(&prefix);
    let opened = OpenRepository::read(&repository, Some(&printed), &[]).await;
    let repository = opened.expect("read the keys").repositories;
    let owner = repository.owner().await.expect("read the owner").expect("an owner");
    repository.release_ownership(owner).await.expect("release the repository");
    prompt.type_text("main\n");
    let (status, text) = prompt.finish().await;
    assert!(!status.success() && text.contains("another owner"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_pitr_leaves_the_tablespaces_of_the_member_alone() {
    let store = TestArchive::new();
    let options = Options { nodes: 1, parameters: store.parameters(), ..Options::default() };
    let cluster = &Cluster::start("documented_tablespace", &options).await;
    store.take_base_backup(cluster).await;
    let (conn, location) = (cluster.superuser(0).await, store.run_dir().join("space"));
    let at = Substitutions { store: &store, node: &cluster.nodes[0], time: "" };
    at.shell("", &format!("install -d -o postgres {}", location.display())).await;
    conn.must(&format!("CREATE TABLESPACE s LOCATION '{}'", location.display())).await;
    conn.must("CREATE TABLE late TABLESPACE s AS SELECT 'old' AS state").await;
    let time = conn.must("SELECT clock_timestamp() FROM pg_sleep(0.01)").await;
    conn.must("UPDATE late SET state = 'new'").await;
    store.wait_until_archived(cluster).await;
    conn.must("CHECKPOINT").await;
    let file = at.node.data_dir().join(conn.must("SELECT pg_relation_filepath('late')").await);
    let before = std::fs::read(&file).expect("read the table");

    let manual = read_manual("reference/backup-tools.md");
    let recipe = shell_blocks(&manual, "## Point-in-time recovery (PITR)").remove(0).1;
    // Its loop would wait forever for a server that has exited.
    let start = recipe.iter().take_while(|line| !line.starts_with("until "));
    let start = start.copied().collect::<Vec<_>>().join("\n");
    let finish = "for _ in $(seq 200); do grep -qE 'is shut down|ready to accept' /tmp/restored.log && break; \
                  sleep 0.1; done; runuser -u postgres -- $bin/pg_ctl stop -D $new || true";
    Substitutions { time: &time, ..at }.shell("set +e", &format!("{start}\n{finish}")).await;
    assert!(
        std::fs::read(&file).expect("read the table") == before,
        "the member's table has changed"
    );
    let log = std::fs::read_to_string(store.run_dir().join("restored.log")).expect("read the log");
    assert!(log.contains("could not create symbolic link"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_restore_after_total_loss_works() {
    let (store, dir) = (TestArchive::new(), restored::repository_dir());
    let backup = restored::backup_section(dir.path(), 0);
    let options = Options { nodes: 2, member: vec![backup.clone()], ..Options::default() };
    let old = Options {
        member_names: "xy",
        data_dir: "pgdata",
        parameters: [
            vec!["work_mem = \"9MB\"".to_owned(), "wal_level = \"logical\"".to_owned()],
            store.parameters(),
        ]
        .concat(),
        ..options.clone()
    };
    let lost = Cluster::start("lost_cluster", &old).await;
    let writer = lost.writer(Mode::Fresh);
    let config = lost.standbys().await[0].config();
    hactl(&lost, &format!("hactl backup now --fast --config {}", config.display())).await;
    let key = store.run_dir().join("key.txt");
    hactl(&lost, &format!("hactl backup key --config {} > {}", config.display(), key.display()))
        .await;
    lost.wait_for_rows(30).await;
    writer.stop().await;
    let sums = restored::checksums(&lost.superuser(lost.primary().await.index).await).await;
    restored::wait_for_archive(&lost).await;
    for node in &lost.nodes {
        node.kill_everything().await;
    }

    eprintln!("-- restore onto new machines with different names, paths and secret");
    let new = Cluster::prepare(
        "replacement_cluster",
        &Options { control_plane: "new", isolated: true, ..options },
    );
    let manual = read_manual("disaster-recovery.md");
    let steps = shell_blocks(&manual, "## After all nodes are lost");
    assert_eq!(steps.len(), 5, "the number of steps in the manual has changed");
    run_blocks(&new, &store, "", "", &steps[..3]).await;
    // For all that the new cluster knows, the old one still writes into its WAL archive.
    let refused = new.hactl(&["cluster", "adopt", "--primary", "a", "--yes"]).await;
    assert!(refused.code == 1 && refused.stderr.contains("WAL archive"), "{refused:?}");
    // Node files that were copied from the old cluster turn archiving on too.
    new.must(&["config", "set", "archive_mode=on", "--no-wait", "--no-validate", "--yes"]).await;
    let refused = new.hactl(&["cluster", "adopt", "--primary", "a", "--yes"]).await;
    assert!(refused.code == 1 && refused.stderr.contains("archive_command"), "{refused:?}");
    new.must(&["cluster", "adopt", "--primary", "a", "--original-is-lost", "--dry-run"]).await;
    new.must(&["config", "set", "archive_mode=off", "--no-wait", "--no-validate", "--yes"]).await;
    run_blocks(&new, &store, "", "", &steps[3..4]).await;
    new.wait_healthy().await;
    assert_eq!(new.superuser(0).await.must("SHOW archive_mode").await, "off");
    for node in &new.nodes {
        wait_for_checksums(&new, node, &sums).await;
        let conn = new.superuser(node.index).await;
        let query = "SELECT current_setting('work_mem') || current_setting('wal_level') || \
                   current_setting('max_logical_replication_workers')";
        assert_eq!(
            conn.must(query).await,
            "9MBlogical4",
            "the operator's parameters must be restored without overrides"
        );
        let certificate = conn.must("SHOW ssl_cert_file").await;
        assert!(Path::new(&certificate).starts_with(node.member_dir()), "{certificate}");
    }
    until("the status suggests `hactl backup resume`", HEAL_TIMEOUT, || async {
        let status = new.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("hactl backup resume").then_some(())
    })
    .await;
    assert_resume_notices_another_owner(&new, dir.path(), &key).await;
    run_blocks(&new, &store, "", "", &steps[4..]).await;

    eprintln!("-- the new secret decrypts the backups of both clusters");
    let conn = new.superuser(new.primary().await.index).await;
    conn.must("INSERT INTO q_rows (id) VALUES (-1)").await;
    restored::wait_for_archive(&new).await;
    let rows = restored::restore(&new, dir.path(), &backup).await;
    restored::assert_contains_acknowledged(&lost, &rows);
    assert!(rows.contains(&-1));

    eprintln!("-- the old cluster cannot resume backups to the repository");
    let config = config.to_str().expect("UTF-8");
    let refused = lost.hactl(&["backup", "resume", "--yes", "--config", config]).await;
    assert!(
        refused.code == 1 && refused.stderr.contains("is not newer than timeline"),
        "{refused:?}"
    );
}
