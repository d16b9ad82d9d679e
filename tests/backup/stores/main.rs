//! Tests of backup repositories against HTTP object stores, with fault injection.

#![allow(clippy::disallowed_methods, reason = "real stores and real time")]

mod azure;
mod buckets;
mod credentials;
mod network;
mod read_back;
mod shares;
mod wal_transfer;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::{Cipher, Error, Repositories, RepositoryConfig, RepositoryOwner};
use quorate_servers::mock_s3::{Fault, MockResponse, MockStore, Request, error_response};

const SECRET: &str = "the/secret+of=tests";

/// Returns the configuration of an S3 repository on `server`.
fn s3(server: &MockStore, address: &str) -> RepositoryConfig {
    RepositoryConfig {
        address: address.to_owned(),
        endpoint: Some(format!("http://{}", server.address)),
        account: Some("tester".to_owned()),
        secret: Some(SECRET.to_owned()),
        ..RepositoryConfig::default()
    }
}

fn google(server: &MockStore) -> RepositoryConfig {
    let key =
        r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    RepositoryConfig {
        address: "gs://bucket/path".to_owned(),
        endpoint: Some(format!("http://{}", server.address)),
        secret: Some(key.to_owned()),
        ..RepositoryConfig::default()
    }
}

fn directory(path: &Path) -> RepositoryConfig {
    RepositoryConfig { address: path.display().to_string(), ..RepositoryConfig::default() }
}

/// Opens repositories with a short timeout, for tests that expect failures.
fn open(configs: &[RepositoryConfig], write_quorum: usize) -> Repositories {
    Repositories::open(configs, write_quorum).unwrap().retry_timeout(Duration::from_millis(300))
}

fn sample_content() -> Bytes {
    Bytes::from_static(b"one")
}

/// Writes to a repository and returns the error message.
async fn write_error(config: RepositoryConfig) -> String {
    open(&[config], 1).create("wal/1", sample_content()).await.unwrap_err().to_string()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

/// Runs every operation against one store.
async fn assert_store_works(config: RepositoryConfig) {
    assert!(exercise_store(open(&[config], 1)).await, "an existing object was overwritten");
}

/// Returns false if the store ignores conditional writes. That is tolerable, because no name is
/// used twice.
async fn exercise_store(repositories: Repositories) -> bool {
    let repositories = repositories.with_prefix("main/7");
    for name in ["wal/1", "wal/2", "wal/3", "pack/1", "wal/4/x"] {
        repositories.create(name, Bytes::from(name)).await.unwrap();
    }
    repositories.create("wal/1", Bytes::from_static(b"wal/1")).await.unwrap();
    let overwrite = repositories.create("wal/1", sample_content()).await;
    assert!(matches!(overwrite, Ok(()) | Err(Error::Conflict { .. })), "{overwrite:?}");
    assert_eq!(repositories.read("wal/2").await.unwrap().unwrap(), "wal/2");
    assert_eq!(repositories.read("wal/9").await.unwrap(), None);
    assert_eq!(repositories.read_range("wal/2", 1..3).await.unwrap().unwrap(), "al");
    for range in [3..9, 7..9] {
        let short = repositories.read_range("wal/2", range).await.unwrap_err();
        assert!(matches!(short, Error::Damaged { .. }), "{short}");
    }
    // An empty object left by a torn write does not count as conflicting content.
    repositories.create("torn", Bytes::new()).await.unwrap();
    repositories.create("torn", sample_content()).await.unwrap();
    assert_eq!(repositories.read("torn").await.unwrap().unwrap(), sample_content());
    let names = async |after| {
        let found = repositories.list("wal", after).await.unwrap();
        found.into_iter().map(|object| object.name).collect::<Vec<_>>()
    };
    assert_eq!(names("").await, ["wal/1", "wal/2", "wal/3", "wal/4/x"]);
    assert_eq!(names("wal/2").await, ["wal/3", "wal/4/x"]);
    assert_eq!(repositories.folders("").await.unwrap(), ["pack", "wal"]);
    repositories
        .remove(&["wal/1".to_owned(), "wal/9".to_owned(), "wal/2".to_owned()])
        .await
        .unwrap();
    assert_eq!(names("").await, ["wal/3", "wal/4/x"]);
    overwrite.is_err()
}

#[tokio::test]
async fn s3_supports_all_operations() {
    let server = MockStore::start(SECRET);
    server.state().page_size = 2;
    assert_store_works(s3(&server, "s3://bucket/path")).await;
    assert!(server.state().objects.contains_key("/bucket/path/main/7/wal/3"));
}

#[tokio::test]
async fn gcs_supports_all_operations() {
    let server = MockStore::start("");
    server.state().page_size = 2;
    assert_store_works(google(&server)).await;
    assert!(server.state().objects.contains_key("/bucket/path/main/7/wal/3"));
}

#[tokio::test]
async fn azurite_supports_all_operations() {
    let (root, port) =
        (Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), quorate_testkit::port::free_port());
    let mut node = Command::new(root.join("scripts/run-nodejs.sh"));
    node.arg(root.join("tests/clients/azurite.js")).arg(port.to_string());
    let mut node = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(node.stdout.take().unwrap())
        .lines()
        .next()
        .expect("Azurite starts")
        .unwrap();
    let [account, key, sas] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
    let config = RepositoryConfig {
        address: "az://bucket/path".to_owned(),
        endpoint: Some(format!("http://127.0.0.1:{port}/{account}")),
        account: Some(account.to_owned()),
        secret: Some(key.to_owned()),
        ..RepositoryConfig::default()
    };
    assert_store_works(config.clone()).await;
    wal_transfer::assert_backlog_is_sent_once(config.clone()).await;
    let no_delete = open(&[RepositoryConfig { secret: Some(sas.to_owned()), ..config.clone() }], 1);
    no_delete.create("kept", sample_content()).await.unwrap();
    azure::assert_deletion_is_denied(&no_delete, "403").await;
    let wrong_key = open(&[RepositoryConfig { secret: Some("AAAA".to_owned()), ..config }], 1);
    assert!(
        wrong_key.read("main/7/wal/3").await.is_err(),
        "an authentication failure must not be reported as a missing object"
    );
    assert!(node.wait().unwrap().success());
}

#[tokio::test]
#[ignore = "needs the settings of an object store in BACKUP_SITE: make test-slow"]
async fn configured_store_supports_all_operations() {
    let Ok(json) = std::env::var("BACKUP_SITE") else {
        quorate_testkit::skip!("BACKUP_SITE names no object store");
    };
    if !exercise_store(Repositories::open(&[serde_json::from_str(&json).unwrap()], 1).unwrap())
        .await
    {
        eprintln!("this store ignores conditional writes");
    }
}

#[tokio::test]
async fn write_survives_store_faults() {
    let server = MockStore::start(SECRET);
    let repositories =
        open(&[s3(&server, "s3://bucket")], 1).retry_timeout(Duration::from_secs(10));
    let slow = Fault::Slow(Duration::from_millis(50));
    let faults = [Fault::AnswerLost, Fault::Status(503, "SlowDown"), Fault::Down, slow];
    for (name, fault) in ["a", "b", "c", "d"].into_iter().zip(faults) {
        server.state().next_fault = Some((fault, 2));
        repositories.create(name, sample_content()).await.unwrap();
        server.state().next_fault = Some((fault, 2));
        assert_eq!(repositories.read(name).await.unwrap().unwrap(), sample_content());
    }
    // Stores that do not support conditional writes.
    server.state().conditions_ignored = true;
    repositories.create("e", sample_content()).await.unwrap();
    server.state().conditions_ignored = false;
    server.state().conditions_unsupported = true;
    repositories.create("f", sample_content()).await.unwrap();
    repositories.create("f", sample_content()).await.unwrap();
    repositories.create("f", Bytes::from_static(b"two")).await.unwrap_err();
}

#[tokio::test]
async fn changes_of_ownership_survive_store_faults() {
    let owner = |control_plane: &str| RepositoryOwner {
        cluster: "main".to_owned(),
        system: "7".to_owned(),
        control_plane: control_plane.to_owned(),
    };
    let change_owner = async |server: &MockStore| {
        let repositories = open(&[s3(server, "s3://bucket")], 1).with_prefix("main/7");
        repositories.claim(owner("east")).await.unwrap();
        repositories.take_ownership(owner("west"), 1).await.unwrap();
    };
    for fault in [Fault::Down, Fault::AnswerLost] {
        let server = MockStore::start(SECRET);
        server.state().next_fault = Some((fault, 2));
        change_owner(&server).await;
    }
    // Every request fails at its first attempt.
    let (server, mut fails) = (MockStore::start(SECRET), false);
    server.intercept(move |_| {
        fails = !fails;
        fails.then(|| error_response(503, "SlowDown", ""))
    });
    change_owner(&server).await;
}

#[tokio::test]
async fn store_errors_include_hints() {
    let server = MockStore::start(SECRET);
    let repositories = open(&[s3(&server, "s3://bucket")], 1);
    let refusal = async || {
        let error = repositories.create("a", sample_content()).await.unwrap_err().to_string();
        assert!(error.starts_with("s3://bucket: ") && !error.contains(SECRET), "{error}");
        error
    };
    server.state().clock_offset_s = 1000;
    assert!(refusal().await.contains("clock"), "{}", refusal().await);
    server.state().clock_offset_s = 0;
    server.state().secret = "another".to_owned();
    assert!(refusal().await.contains("`secret` does not match `account`"), "{}", refusal().await);
    server.state().permanent_fault = Some(Fault::Status(404, "NoSuchBucket"));
    assert!(refusal().await.contains("create it"), "{}", refusal().await);
    // Neither a missing bucket nor a generic 404 page proves that an object is missing.
    repositories.read("a").await.unwrap_err();
    server.state().permanent_fault = Some(Fault::Status(404, "Page"));
    repositories.read("a").await.unwrap_err();
}

#[tokio::test]
async fn rejected_credentials_are_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockStore::start(SECRET);
    let file = dir.path().join("secret");
    std::fs::write(&file, SECRET).unwrap();
    let config = s3(&server, "s3://bucket");
    let repositories =
        open(&[RepositoryConfig { secret: None, secret_file: Some(file.clone()), ..config }], 1);
    repositories.create("a", sample_content()).await.unwrap();
    server.state().secret = "another".to_owned();
    repositories.create("b", sample_content()).await.unwrap_err();
    std::fs::write(&file, "another\n").unwrap();
    repositories.create("b", sample_content()).await.unwrap();
}

#[tokio::test]
async fn one_reachable_repository_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockStore::start(SECRET);
    let configs = [s3(&server, "s3://bucket/path"), directory(dir.path())];
    let (repositories, strict) = (open(&configs, 1), open(&configs, 2));
    repositories.create("a", sample_content()).await.unwrap();
    assert!(dir.path().join("a").exists() && server.state().objects.contains_key("/bucket/path/a"));

    server.state().permanent_fault = Some(Fault::Down);
    for name in ["b", "c", "d", "e"] {
        repositories.create(name, sample_content()).await.unwrap();
    }
    strict.create("f", sample_content()).await.unwrap_err();
    assert_eq!(repositories.read("b").await.unwrap().unwrap(), sample_content());
    // One repository reports the object as missing, but the other is unreachable.
    repositories.read("z").await.unwrap_err();
    repositories.list("", "").await.unwrap_err();
    let (rest, errors) = repositories.reachable().await.unwrap();
    assert_eq!((rest.list("", "").await.unwrap().len(), errors.len()), (6, 1));
    assert_eq!(repositories.health()[0].missing_objects, 4);
    assert!(repositories.health()[0].failure.is_some());

    // The unreachable repository may still have the object. The removal fails without waiting for
    // it.
    repositories.remove(&["e".to_owned()]).await.unwrap_err();
    assert_eq!(repositories.health()[0].missing_objects, 3);
    server.state().permanent_fault = None;
    while repositories.remove(&["c".to_owned()]).await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    while repositories.health()[0].missing_objects > 0 {
        repositories.catch_up().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(
        !server.state().objects.contains_key("/bucket/path/c"),
        "repository sync restored a deleted object"
    );
    std::fs::remove_dir_all(dir.path()).unwrap();
    assert_eq!(repositories.read("b").await.unwrap().unwrap(), sample_content());
    repositories.read("z").await.unwrap_err();
}

#[tokio::test]
async fn quorum_only_mode_skips_unresponsive_repository() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockStore::start(SECRET);
    server.state().permanent_fault = Some(Fault::Slow(Duration::from_secs(3600)));
    let repositories =
        open(&[s3(&server, "s3://bucket"), directory(dir.path())], 1).quorum_only(true);
    let [cluster, system, control_plane] = ["main", "7", "one"].map(str::to_owned);
    let repositories =
        repositories.claim(RepositoryOwner { cluster, system, control_plane }).await.unwrap();
    repositories.create("wal/1", sample_content()).await.unwrap();
    repositories.verify_ownership().await.unwrap();
    assert_eq!(repositories.skip_unreachable().list("wal", "").await.unwrap().len(), 1);
    assert_eq!(repositories.skip_unreachable().read("wal/2").await.unwrap(), None);
    assert_eq!(repositories.reachable().await.unwrap().1.len(), 1);
    assert_eq!(
        repositories.health()[0].failure,
        None,
        "a request waited for the unresponsive repository until it timed out"
    );
    assert!(
        server.state().requests.len() <= 1,
        "the unresponsive repository received further requests"
    );

    server.state().permanent_fault = None;
    assert_eq!(repositories.quorum_only(false).catch_up().await.unwrap(), 1);
    assert!(server.state().objects.contains_key("/bucket/wal/1"));
}

#[tokio::test]
async fn damaged_object_is_repaired_from_other_repository() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let repositories = open(&[directory(a.path()), directory(b.path())], 1);
    let cipher = Cipher::new(&[7; 32]);
    let encrypted = Bytes::from(cipher.encrypt("x", b"plain"));
    repositories.create("x", encrypted.clone()).await.unwrap();
    std::fs::write(a.path().join("x"), "rotten").unwrap();
    assert_eq!(repositories.read_decrypted(&cipher, "x", 100).await.unwrap().unwrap(), b"plain");
    assert_eq!(repositories.catch_up().await.unwrap(), 1);
    assert_eq!(std::fs::read(a.path().join("x")).unwrap(), encrypted);
    // An object that one repository lacks is read from the other, and then copied.
    std::fs::remove_file(a.path().join("x")).unwrap();
    assert_eq!(repositories.read_decrypted(&cipher, "x", 100).await.unwrap().unwrap(), b"plain");
    assert_eq!(repositories.catch_up().await.unwrap(), 1);
    assert!(a.path().join("x").exists());
}

#[tokio::test]
async fn repository_sync_does_not_restore_removed_objects() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let alone = |dir: &tempfile::TempDir| open(&[directory(dir.path())], 1);
    for name in ["id", "wal/1", "wal/2", "wal/torn"] {
        alone(&a).create(name, sample_content()).await.unwrap();
    }
    alone(&b).create("pack/1", sample_content()).await.unwrap();
    alone(&b).create("wal/torn", Bytes::new()).await.unwrap();
    // A new process has no in-memory state.
    let repositories = open(&[directory(a.path()), directory(b.path())], 1);
    repositories.compare(|name| name != "wal/1").await.unwrap();
    assert_eq!(repositories.catch_up().await.unwrap(), 3);
    assert_eq!(alone(&a).read("pack/1").await.unwrap(), Some(sample_content()));
    assert_eq!(alone(&b).read("wal/2").await.unwrap(), Some(sample_content()));
    assert_eq!(alone(&b).read("wal/torn").await.unwrap(), Some(sample_content()));
    for own in ["id", "wal/1"] {
        assert_eq!(alone(&b).read(own).await.unwrap(), None, "{own}");
    }
}

#[tokio::test]
async fn repository_has_one_owner() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockStore::start(SECRET);
    let owner = |control_plane: &str| RepositoryOwner {
        cluster: "main".to_owned(),
        system: "7318000000000000001".to_owned(),
        control_plane: control_plane.to_owned(),
    };
    let repositories =
        open(&[s3(&server, "s3://bucket"), directory(dir.path())], 1).with_prefix("main/7");
    // One repository is unreachable. Its owner is checked before the first write to it.
    server.state().permanent_fault = Some(Fault::Down);
    let mine = repositories.claim(owner("one")).await.unwrap();
    mine.create("a", sample_content()).await.unwrap();
    server.state().permanent_fault = None;
    while mine.health()[0].missing_objects > 0 {
        mine.catch_up().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(server.state().objects.contains_key("/bucket/main/7/id"));
    let refusal = repositories.claim(owner("two")).await.unwrap_err().to_string();
    assert!(refusal.contains("cluster main") && refusal.contains("control plane one"), "{refusal}");
    let theirs = repositories.take_ownership(owner("two"), 13).await.unwrap();
    theirs.create("b", sample_content()).await.unwrap();
    repositories.claim(owner("one")).await.unwrap_err();
    let lost = mine.verify_ownership().await.unwrap_err();
    assert!(matches!(&lost, Error::Deposed { leader, .. } if leader == "two"), "{lost}");
    assert_contains(&lost.to_string(), "demote main");
    theirs.verify_ownership().await.unwrap();

    // The owner changes while a repository is unreachable. That repository is updated when it
    // returns.
    server.state().permanent_fault = Some(Fault::Down);
    assert!(repositories.first_timeline().await.unwrap() > 13 + 6);
    repositories.take_ownership(owner("three"), 13).await.unwrap();
    server.state().permanent_fault = None;
    assert_eq!(repositories.owner().await.unwrap(), Some(owner("three")));
    repositories.claim(owner("two")).await.unwrap_err();
    repositories.claim(owner("three")).await.unwrap();
    assert!(
        repositories.first_timeline().await.unwrap() > 13 + 13,
        "timelines that the previous owner may have used must be skipped"
    );
    let first = open(&[s3(&server, "s3://bucket")], 1).with_prefix("main/7");
    assert_eq!(first.owner().await.unwrap(), Some(owner("three")));

    // One repository under two addresses, which the configuration does not reveal.
    let mut alias = s3(&server, "s3://bucket");
    alias.endpoint = Some(format!("http://localhost:{}", server.address.port()));
    let twice = open(&[s3(&server, "s3://bucket"), alias], 1).with_prefix("new/8");
    let refusal = twice.claim(owner("one")).await.unwrap_err().to_string();
    assert!(refusal.contains("the same repository as s3://bucket"), "{refusal}");
}
