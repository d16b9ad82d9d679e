//! Tests of backup repositories against HTTP object stores, with fault injection.

#![allow(clippy::disallowed_methods, reason = "real stores and real time")]

mod buckets;
mod credentials;
mod network;
mod read_back;
mod shares;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::{Error, Owner, Place, Seal, Sites};
use quorate_servers::mock_s3::{Answer, Fault, Request, Server, refused};

const SECRET: &str = "the/secret+of=tests";

/// Returns the configuration of an S3 repository on `server`.
fn s3(server: &Server, address: &str) -> Place {
    Place {
        address: address.to_owned(),
        endpoint: Some(format!("http://{}", server.address)),
        account: Some("tester".to_owned()),
        secret: Some(SECRET.to_owned()),
        ..Place::default()
    }
}

fn google(server: &Server) -> Place {
    let key =
        r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    Place {
        address: "gs://bucket/path".to_owned(),
        endpoint: Some(format!("http://{}", server.address)),
        secret: Some(key.to_owned()),
        ..Place::default()
    }
}

fn directory(path: &Path) -> Place {
    Place { address: path.display().to_string(), ..Place::default() }
}

/// Opens repositories with a short timeout, for tests that expect failures.
fn open(places: &[Place], write_sites: usize) -> Sites {
    Sites::open(places, write_sites).unwrap().patience(Duration::from_millis(300))
}

fn one() -> Bytes {
    Bytes::from_static(b"one")
}

/// Writes to a repository and returns the error message.
async fn write_error(place: Place) -> String {
    open(&[place], 1).create("wal/1", one()).await.unwrap_err().to_string()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

/// Runs every operation against one store.
async fn use_store(place: Place) {
    assert!(exercise(open(&[place], 1)).await, "an existing object was overwritten");
}

/// Returns false if the store ignores conditional writes. That is tolerable, because no name is used twice.
async fn exercise(sites: Sites) -> bool {
    let sites = sites.below("main/7");
    for name in ["wal/1", "wal/2", "wal/3", "pack/1", "wal/4/x"] {
        sites.create(name, Bytes::from(name)).await.unwrap();
    }
    sites.create("wal/1", Bytes::from_static(b"wal/1")).await.unwrap();
    let taken = sites.create("wal/1", one()).await;
    assert!(matches!(taken, Ok(()) | Err(Error::Taken { .. })), "{taken:?}");
    assert_eq!(sites.read("wal/2").await.unwrap().unwrap(), "wal/2");
    assert_eq!(sites.read("wal/9").await.unwrap(), None);
    assert_eq!(sites.read_range("wal/2", 1..3).await.unwrap().unwrap(), "al");
    for range in [3..9, 7..9] {
        let short = sites.read_range("wal/2", range).await.unwrap_err();
        assert!(matches!(short, Error::Damaged { .. }), "{short}");
    }
    // An empty object left by a torn write does not count as conflicting content.
    sites.create("torn", Bytes::new()).await.unwrap();
    sites.create("torn", one()).await.unwrap();
    assert_eq!(sites.read("torn").await.unwrap().unwrap(), one());
    let names = async |after| {
        let found = sites.list("wal", after).await.unwrap();
        found.into_iter().map(|object| object.name).collect::<Vec<_>>()
    };
    assert_eq!(names("").await, ["wal/1", "wal/2", "wal/3", "wal/4/x"]);
    assert_eq!(names("wal/2").await, ["wal/3", "wal/4/x"]);
    assert_eq!(sites.folders("").await.unwrap(), ["pack", "wal"]);
    sites.remove(&["wal/1".to_owned(), "wal/9".to_owned(), "wal/2".to_owned()]).await.unwrap();
    assert_eq!(names("").await, ["wal/3", "wal/4/x"]);
    taken.is_err()
}

#[tokio::test]
async fn a_store_of_amazons_kind_does_all() {
    let server = Server::start(SECRET);
    server.state().page = 2;
    use_store(s3(&server, "s3://bucket/path")).await;
    assert!(server.state().objects.contains_key("/bucket/path/main/7/wal/3"));
}

#[tokio::test]
async fn a_store_of_googles_kind_does_all() {
    let server = Server::start("");
    server.state().page = 2;
    use_store(google(&server)).await;
    assert!(server.state().objects.contains_key("/bucket/path/main/7/wal/3"));
}

#[tokio::test]
async fn azurite_does_all() {
    let (root, port) =
        (Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), quorate_testkit::port::free_port());
    let mut node = Command::new(root.join("scripts/node.sh"));
    node.arg(root.join("tests/clients/azurite.js")).arg(port.to_string());
    let mut node = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let said =
        BufReader::new(node.stdout.take().unwrap()).lines().next().expect("it starts").unwrap();
    let (account, key) = said.split_once(' ').unwrap();
    let place = Place {
        address: "az://bucket/path".to_owned(),
        endpoint: Some(format!("http://127.0.0.1:{port}/{account}")),
        account: Some(account.to_owned()),
        secret: Some(key.to_owned()),
        ..Place::default()
    };
    use_store(place.clone()).await;
    let stranger = open(&[Place { secret: Some("AAAA".to_owned()), ..place }], 1);
    assert!(
        stranger.read("main/7/wal/3").await.is_err(),
        "who is refused has not heard that it is missing"
    );
    assert!(node.wait().unwrap().success());
}

#[tokio::test]
#[ignore = "needs a store: BACKUP_SITE has its settings, as JSON"]
async fn a_store_of_yours_does_all() {
    let site = std::env::var("BACKUP_SITE").expect("BACKUP_SITE is set");
    if !exercise(Sites::open(&[serde_json::from_str(&site).unwrap()], 1).unwrap()).await {
        eprintln!("this store ignores conditional writes");
    }
}

#[tokio::test]
async fn a_write_survives_what_stores_do() {
    let server = Server::start(SECRET);
    let sites = open(&[s3(&server, "s3://bucket")], 1).patience(Duration::from_secs(10));
    let slow = Fault::Slow(Duration::from_millis(50));
    let faults = [Fault::AnswerLost, Fault::Status(503, "SlowDown"), Fault::Down, slow];
    for (name, fault) in ["a", "b", "c", "d"].into_iter().zip(faults) {
        server.state().next = Some((fault, 2));
        sites.create(name, one()).await.unwrap();
        server.state().next = Some((fault, 2));
        assert_eq!(sites.read(name).await.unwrap().unwrap(), one());
    }
    // Stores that do not support conditional writes.
    server.state().conditions_ignored = true;
    sites.create("e", one()).await.unwrap();
    server.state().conditions_ignored = false;
    server.state().conditions_unknown = true;
    sites.create("f", one()).await.unwrap();
    sites.create("f", one()).await.unwrap();
    sites.create("f", Bytes::from_static(b"two")).await.unwrap_err();
}

#[tokio::test]
async fn a_refusal_says_what_to_do() {
    let server = Server::start(SECRET);
    let sites = open(&[s3(&server, "s3://bucket")], 1);
    let refusal = async || {
        let error = sites.create("a", one()).await.unwrap_err().to_string();
        assert!(error.starts_with("s3://bucket: ") && !error.contains(SECRET), "{error}");
        error
    };
    server.state().clock_off_s = 1000;
    assert!(refusal().await.contains("clock"), "{}", refusal().await);
    server.state().clock_off_s = 0;
    server.state().secret = "another".to_owned();
    assert!(
        refusal().await.contains("`secret` is not the one of `account`"),
        "{}",
        refusal().await
    );
    server.state().always = Some(Fault::Status(404, "NoSuchBucket"));
    assert!(refusal().await.contains("make it"), "{}", refusal().await);
    // Neither a missing bucket nor a generic 404 page proves that an object is missing.
    sites.read("a").await.unwrap_err();
    server.state().always = Some(Fault::Status(404, "Page"));
    sites.read("a").await.unwrap_err();
}

#[tokio::test]
async fn credentials_that_have_ended_are_read_anew() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(SECRET);
    let file = dir.path().join("secret");
    std::fs::write(&file, SECRET).unwrap();
    let place = s3(&server, "s3://bucket");
    let sites = open(&[Place { secret: None, secret_file: Some(file.clone()), ..place }], 1);
    sites.create("a", one()).await.unwrap();
    server.state().secret = "another".to_owned();
    sites.create("b", one()).await.unwrap_err();
    std::fs::write(&file, "another\n").unwrap();
    sites.create("b", one()).await.unwrap();
}

#[tokio::test]
async fn one_site_is_enough_to_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(SECRET);
    let places = [s3(&server, "s3://bucket/path"), directory(dir.path())];
    let (sites, strict) = (open(&places, 1), open(&places, 2));
    sites.create("a", one()).await.unwrap();
    assert!(dir.path().join("a").exists() && server.state().objects.contains_key("/bucket/path/a"));

    server.state().always = Some(Fault::Down);
    for name in ["b", "c", "d", "e"] {
        sites.create(name, one()).await.unwrap();
    }
    strict.create("f", one()).await.unwrap_err();
    assert_eq!(sites.read("b").await.unwrap().unwrap(), one());
    // One repository reports the object as missing, but the other is unreachable.
    sites.read("z").await.unwrap_err();
    sites.list("", "").await.unwrap_err();
    let (rest, errors) = sites.answering().await.unwrap();
    assert_eq!((rest.list("", "").await.unwrap().len(), errors.len()), (6, 1));
    assert_eq!(sites.health()[0].lacks, 4);
    assert!(sites.health()[0].why.is_some());

    // The unreachable repository may still have the object. The removal fails without waiting for
    // it.
    sites.remove(&["e".to_owned()]).await.unwrap_err();
    assert_eq!(sites.health()[0].lacks, 3);
    server.state().always = None;
    while sites.remove(&["c".to_owned()]).await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    while sites.health()[0].lacks > 0 {
        sites.catch_up().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(
        !server.state().objects.contains_key("/bucket/path/c"),
        "what is removed stays removed"
    );
    std::fs::remove_dir_all(dir.path()).unwrap();
    assert_eq!(sites.read("b").await.unwrap().unwrap(), one());
    sites.read("z").await.unwrap_err();
}

#[tokio::test]
async fn whoever_is_in_a_hurry_leaves_a_silent_site_behind() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(SECRET);
    server.state().always = Some(Fault::Slow(Duration::from_secs(3600)));
    let sites = open(&[s3(&server, "s3://bucket"), directory(dir.path())], 1).hurried(true);
    let [cluster, system, control_plane] = ["main", "7", "one"].map(str::to_owned);
    let sites = sites.claim(Owner { cluster, system, control_plane }).await.unwrap();
    sites.create("wal/1", one()).await.unwrap();
    sites.confirm().await.unwrap();
    assert_eq!(sites.available().list("wal", "").await.unwrap().len(), 1);
    assert_eq!(sites.available().read("wal/2").await.unwrap(), None);
    assert_eq!(sites.answering().await.unwrap().1.len(), 1);
    assert_eq!(sites.health()[0].why, None, "somebody has waited until its time was over");
    assert!(server.state().asked.len() <= 1, "it was asked again");

    server.state().always = None;
    assert_eq!(sites.hurried(false).catch_up().await.unwrap(), 1);
    assert!(server.state().objects.contains_key("/bucket/wal/1"));
}

#[tokio::test]
async fn a_damaged_object_is_mended_from_the_other_site() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let sites = open(&[directory(a.path()), directory(b.path())], 1);
    let seal = Seal::new(&[7; 32]);
    let sealed = Bytes::from(seal.close("x", b"plain"));
    sites.create("x", sealed.clone()).await.unwrap();
    std::fs::write(a.path().join("x"), "rotten").unwrap();
    assert_eq!(sites.open_sealed(&seal, "x", 100).await.unwrap().unwrap(), b"plain");
    assert_eq!(sites.catch_up().await.unwrap(), 1);
    assert_eq!(std::fs::read(a.path().join("x")).unwrap(), sealed);
    // An object that one repository lacks is read from the other, and then copied.
    std::fs::remove_file(a.path().join("x")).unwrap();
    assert_eq!(sites.open_sealed(&seal, "x", 100).await.unwrap().unwrap(), b"plain");
    assert_eq!(sites.catch_up().await.unwrap(), 1);
    assert!(a.path().join("x").exists());
}

#[tokio::test]
async fn sites_are_compared_and_removed_objects_do_not_come_back() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let alone = |dir: &tempfile::TempDir| open(&[directory(dir.path())], 1);
    for name in ["id", "wal/1", "wal/2", "wal/torn"] {
        alone(&a).create(name, one()).await.unwrap();
    }
    alone(&b).create("pack/1", one()).await.unwrap();
    alone(&b).create("wal/torn", Bytes::new()).await.unwrap();
    // A new process has no in-memory state.
    let sites = open(&[directory(a.path()), directory(b.path())], 1);
    sites.compare(|name| name != "wal/1").await.unwrap();
    assert_eq!(sites.catch_up().await.unwrap(), 3);
    assert_eq!(alone(&a).read("pack/1").await.unwrap(), Some(one()));
    assert_eq!(alone(&b).read("wal/2").await.unwrap(), Some(one()));
    assert_eq!(alone(&b).read("wal/torn").await.unwrap(), Some(one()));
    for own in ["id", "wal/1"] {
        assert_eq!(alone(&b).read(own).await.unwrap(), None, "{own}");
    }
}

#[tokio::test]
async fn a_place_has_one_owner() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(SECRET);
    let owner = |control_plane: &str| Owner {
        cluster: "main".to_owned(),
        system: "7318000000000000001".to_owned(),
        control_plane: control_plane.to_owned(),
    };
    let sites = open(&[s3(&server, "s3://bucket"), directory(dir.path())], 1).below("main/7");
    // One repository is unreachable. Its owner is checked before the first write to it.
    server.state().always = Some(Fault::Down);
    let mine = sites.claim(owner("one")).await.unwrap();
    mine.create("a", one()).await.unwrap();
    server.state().always = None;
    while mine.health()[0].lacks > 0 {
        mine.catch_up().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(server.state().objects.contains_key("/bucket/main/7/id"));
    let refusal = sites.claim(owner("two")).await.unwrap_err().to_string();
    assert!(refusal.contains("cluster main") && refusal.contains("control plane one"), "{refusal}");
    let theirs = sites.take_over(owner("two"), 13).await.unwrap();
    theirs.create("b", one()).await.unwrap();
    sites.claim(owner("one")).await.unwrap_err();
    let lost = mine.confirm().await.unwrap_err().to_string();
    assert!(lost.contains("control plane two") && lost.contains("demote main"), "{lost}");
    theirs.confirm().await.unwrap();

    // The owner changes while a repository is unreachable. That repository is updated when it
    // returns.
    server.state().always = Some(Fault::Down);
    assert!(sites.first_timeline().await.unwrap() > 13 + 6);
    sites.take_over(owner("three"), 13).await.unwrap();
    server.state().always = None;
    assert_eq!(sites.owner().await.unwrap(), Some(owner("three")));
    sites.claim(owner("two")).await.unwrap_err();
    sites.claim(owner("three")).await.unwrap();
    assert!(sites.first_timeline().await.unwrap() > 13 + 13, "two may have used some");
    let first = open(&[s3(&server, "s3://bucket")], 1).below("main/7");
    assert_eq!(first.owner().await.unwrap(), Some(owner("three")));

    // One repository under two addresses, which the configuration does not reveal.
    let mut alias = s3(&server, "s3://bucket");
    alias.endpoint = Some(format!("http://localhost:{}", server.address.port()));
    let twice = open(&[s3(&server, "s3://bucket"), alias], 1).below("new/8");
    let refusal = twice.claim(owner("one")).await.unwrap_err().to_string();
    assert!(refusal.contains("the same place as s3://bucket"), "{refusal}");
}
