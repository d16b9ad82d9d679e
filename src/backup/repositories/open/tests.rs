//! Tests of repository identity, ownership and key rotation. The members share directory
//! repositories and run no PostgreSQL.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::Timeline;

use super::*;
use crate::encryption::keys::wrapping::secret_fingerprint;
use crate::member::state::PGDATA_FILE;
use crate::wal;

const SYSTEM: &str = "7";

struct Fixture {
    dir: tempfile::TempDir,
    repositories: usize,
}

/// A member, and the secrets of its node.
struct Node {
    member: BackupMember,
    secrets: Arc<Mutex<Secrets>>,
}

impl Node {
    fn set_secrets(&self, accepted: &[&str], former: Option<&str>) {
        let accepted = accepted.iter().map(|secret| (*secret).to_owned()).collect();
        *self.secrets.lock().unwrap() = Secrets { accepted, former: former.map(str::to_owned) };
    }
}

impl Fixture {
    fn new(repositories: usize) -> Self {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let fixture = Self { dir, repositories };
        (0..2).for_each(|index| fs::create_dir(fixture.repository(index)).unwrap());
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn repository(&self, index: usize) -> PathBuf {
        self.path(&format!("repository{index}"))
    }

    fn object(&self, name: &str) -> PathBuf {
        self.repository(0).join("main").join(SYSTEM).join(name)
    }

    /// Simulates unmounting a directory repository, leaving an empty mount point.
    fn unmount(&self, index: usize) {
        fs::rename(self.repository(index), self.path("disk")).unwrap();
        fs::create_dir(self.repository(index)).unwrap();
    }

    /// Simulates remounting a directory repository. Fails if anything was written below the empty
    /// mount point.
    fn mount(&self, index: usize) {
        fs::remove_dir(self.repository(index)).unwrap();
        fs::rename(self.path("disk"), self.repository(index)).unwrap();
    }

    /// Opens the repositories as a new process would.
    fn open_repositories(&self) -> Repositories {
        let address = |index| self.repository(index).display().to_string();
        let config =
            |index| crate::RepositoryConfig { address: address(index), ..Default::default() };
        let configs: Vec<_> = (0..self.repositories).map(config).collect();
        Repositories::open(&configs, 1).unwrap().retry_timeout(Duration::ZERO)
    }

    fn node(&self, name: &str) -> Node {
        let data = self.path(name).join("data");
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("postmaster.pid"), "").unwrap();
        let secrets =
            Arc::new(Mutex::new(Secrets { accepted: vec!["s1".to_owned()], former: None }));
        let shared = Arc::clone(&secrets);
        let member = BackupMember {
            name: name.to_owned(),
            cluster: "main".to_owned(),
            control_plane: "north".to_owned(),
            server: connection::LocalTarget {
                socket_dir: data.clone(),
                port: 1,
                login: Login::new("postgres", Password::new("none").unwrap()).unwrap(),
                dbname: "postgres".to_owned(),
                fallback: LoginFallback::new(15),
            },
            data,
            user: OsUser::current().unwrap(),
            secrets: Vec::new(),
            secret_source: Some(SecretSource(Arc::new(move || {
                Some(shared.lock().unwrap().clone())
            }))),
            status_file: self.path(name).join("backup.json"),
        };
        Node { member, secrets }
    }

    async fn try_open(&self, node: &Node) -> Result<RepositoryWatch, Error> {
        RepositoryWatch::open(&node.member, SYSTEM, &self.open_repositories()).await
    }

    async fn open(&self, node: &Node) -> RepositoryWatch {
        self.try_open(node).await.unwrap()
    }

    async fn accept(&self, node: &Node, index: usize) -> Result<(), Error> {
        let repositories = self.open_repositories();
        RepositoryWatch::open_for(OpenMode::Accept(index), &node.member, SYSTEM, &repositories)
            .await
            .map(drop)
    }

    async fn reader(
        &self,
        printed: Option<&str>,
        secret: Option<&str>,
    ) -> Result<OpenRepository, Error> {
        let secrets = Vec::from_iter(secret.map(str::to_owned));
        OpenRepository::read(&self.open_repositories().with_prefix("main/7"), printed, &secrets)
            .await
    }

    /// Checks whether this secret alone decrypts an object.
    async fn decrypts(&self, secret: &str, name: &str) -> bool {
        match self.reader(None, Some(secret)).await {
            Ok(repository) => can_read(&repository, name).await,
            Err(_) => false,
        }
    }

    /// A repository in the old format 1: its key has that format, and its `id` and `timeline/`
    /// objects are unsigned.
    async fn with_format_1(self) -> Self {
        let repositories =
            self.open_repositories().with_prefix("main/7").claim(owner("north")).await.unwrap();
        let printed =
            Keys::new(&[[7; 32]], Default::default()).export(&repositories).await.unwrap();
        Keys::import_printed(&repositories, &printed, &[b"s1"]).await.unwrap();
        repositories.create("timeline/00000002", HISTORY.into()).await.unwrap();
        self
    }
}

const HISTORY: &str = "1\t0/3000000\tno recovery target specified\n";

fn owner(control_plane: &str) -> RepositoryOwner {
    let (cluster, system) = ("main".to_owned(), SYSTEM.to_owned());
    RepositoryOwner { cluster, system, control_plane: control_plane.to_owned() }
}

async fn write(watch: &RepositoryWatch, name: &str) -> Result<(), Error> {
    let OpenRepository { repositories, cipher, .. } = watch.repository();
    repositories.create(name, cipher.encrypt(name, b"plain").into()).await
}

async fn can_read(repository: &OpenRepository, name: &str) -> bool {
    matches!(
        repository.repositories.read_decrypted(&repository.cipher, name, 10).await,
        Ok(Some(_))
    )
}

async fn export(watch: &RepositoryWatch) -> String {
    watch.repository().keys.export(&watch.repository().repositories).await.unwrap()
}

async fn is_exported(watch: &RepositoryWatch) -> bool {
    watch.repository().keys.are_exported(&watch.repository().repositories).await.unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn wrappings(dir: &Path, secret: &str) -> Vec<PathBuf> {
    let is_for =
        |path: &PathBuf| path.to_str().unwrap().ends_with(&secret_fingerprint(secret.as_bytes()));
    files(dir).into_iter().filter(is_for).collect()
}

#[track_caller]
fn assert_wrong_repository<T>(result: Result<T, Error>) {
    match result.map(drop) {
        Err(Error::WrongRepository { reason, .. }) => {
            assert!(reason.contains("accept-repository"), "{reason}")
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_empty_mount_point_is_never_a_new_repository() {
    let fixture = Fixture::new(1);
    let a = fixture.node("a");
    let running = fixture.open(&a).await;
    write(&running, "wal/1").await.unwrap();
    fixture.unmount(0);
    assert_wrong_repository(fixture.try_open(&a).await);
    assert_wrong_repository(
        OpenRepository::read_for(&a.member, SYSTEM, &fixture.open_repositories()).await,
    );
    write(&running, "wal/2").await.unwrap_err();

    // A new member has only the file in its copy of PGDATA, and an upgraded one only its status
    // file.
    let (joined, upgraded) = (fixture.node("b"), fixture.node("c"));
    fs::copy(a.member.data.join(PGDATA_FILE), joined.member.data.join(PGDATA_FILE)).unwrap();
    fs::write(&upgraded.member.status_file, r#"{"log_until": [2, "0/3000000"]}"#).unwrap();
    assert_wrong_repository(fixture.try_open(&joined).await);
    assert_wrong_repository(fixture.try_open(&upgraded).await);

    fixture.mount(0);
    for node in [&a, &joined, &upgraded] {
        assert!(can_read(fixture.open(node).await.repository(), "wal/1").await);
    }
}

#[tokio::test]
async fn a_running_member_notices_an_emptied_or_different_repository_and_its_return() {
    let (fixture, other) = (Fixture::new(1), Fixture::new(1));
    other.open(&other.node("a")).await;
    let watch = fixture.open(&fixture.node("a")).await;
    let (prefix, moved) = (fixture.repository(0).join("main"), fixture.path("away"));
    fs::rename(&prefix, &moved).unwrap();
    assert_wrong_repository(watch.poll().await);
    write(&watch, "wal/1").await.unwrap_err();
    assert!(!prefix.exists());

    fs::rename(other.repository(0).join("main"), &prefix).unwrap();
    let before = files(&prefix);
    assert_wrong_repository(watch.poll().await);
    write(&watch, "wal/1").await.unwrap_err();
    watch.repository().repositories.remove(&["id".to_owned()]).await.unwrap_err();
    assert_eq!((files(&prefix), watch.repository().keys.count()), (before, 1));

    fs::remove_dir_all(&prefix).unwrap();
    fs::rename(&moved, &prefix).unwrap();
    watch.poll().await.unwrap();
    write(&watch, "wal/1").await.unwrap();
}

#[tokio::test]
async fn a_second_repository_can_be_added_and_one_of_two_can_be_missing() {
    let mut fixture = Fixture::new(1);
    let a = fixture.node("a");
    fixture.open(&a).await;
    fixture.repositories = 2;
    assert!(
        fixture.open(&a).await.repository().repositories.may_differ(),
        "the added repository still needs the existing backups"
    );
    assert_eq!(wrappings(&fixture.repository(1), "s1").len(), 1);
    fixture.unmount(0);
    let watch = fixture.open(&a).await;
    write(&watch, "wal/1").await.unwrap();
    let health = watch.repository().repositories.health();
    assert!(
        health[0].failure.as_ref().unwrap().contains("is missing") && health[1].failure.is_none()
    );
    fixture.mount(0);
}

#[tokio::test]
async fn one_member_accepts_a_replaced_disk_for_all() {
    let fixture = Fixture::new(1);
    let (a, b, down) = (fixture.node("a"), fixture.node("b"), fixture.node("c"));
    let printed = export(&fixture.open(&a).await).await;
    let running = fixture.open(&b).await;
    fixture.open(&down).await;
    fs::rename(fixture.repository(0).join("main"), fixture.path("old")).unwrap();
    assert_wrong_repository(running.poll().await);
    fixture.accept(&a, 0).await.unwrap();
    assert!(running.poll().await.unwrap_err().to_string().contains("restarting WAL archiving"));
    write(&fixture.open(&b).await, "wal/1").await.unwrap();
    write(&fixture.open(&down).await, "wal/2").await.unwrap();
    assert!(can_read(&fixture.reader(Some(&printed), None).await.unwrap(), "wal/2").await);

    // Now the old disk is the wrong one, until it is accepted in turn.
    fs::remove_dir_all(fixture.repository(0).join("main")).unwrap();
    fs::rename(fixture.path("old"), fixture.repository(0).join("main")).unwrap();
    assert_wrong_repository(fixture.try_open(&b).await);
    fixture.accept(&down, 0).await.unwrap();
    fixture.open(&b).await;
    let mut stranger = fixture.node("d");
    stranger.member.control_plane = "south".to_owned();
    assert!(fixture.accept(&stranger, 0).await.unwrap_err().to_string().contains("belongs to"));
}

#[tokio::test]
async fn old_secret_cannot_decrypt_objects_written_after_the_change() {
    for fixture in [Fixture::new(1), Fixture::new(1).with_format_1().await] {
        let (a, b) = (fixture.node("a"), fixture.node("b"));
        let (first, second) = (fixture.open(&a).await, fixture.open(&b).await);
        write(&first, "wal/before").await.unwrap();
        let printed = export(&first).await;
        let old: Vec<_> = wrappings(&fixture.repository(0), "s1");
        let old: Vec<_> = old.iter().map(|path| (path, fs::read(path).unwrap())).collect();
        for (node, watch) in [(&a, &first), (&b, &second)] {
            node.set_secrets(&["s2", "s1"], None);
            assert!(!watch.poll().await.unwrap());
        }
        assert!(
            fixture.decrypts("s1", "wal/before").await
                && fixture.decrypts("s2", "wal/before").await
        );

        a.set_secrets(&["s2"], Some("s1"));
        assert!(first.poll().await.unwrap());
        // This node has not learned yet that the change is complete.
        assert!(second.poll().await.unwrap());
        write(&second, "wal/after").await.unwrap();
        b.set_secrets(&["s2"], Some("s1"));
        assert!(!second.poll().await.unwrap(), "all members share one new encryption key");
        // An operator puts the old secret back on one node.
        b.set_secrets(&["s1", "s2"], Some("s1"));
        assert!(!second.poll().await.unwrap());
        assert!(wrappings(&fixture.repository(0), "s1").is_empty());
        assert!(
            fixture.decrypts("s2", "wal/before").await && fixture.decrypts("s2", "wal/after").await
        );
        assert!(!is_exported(&first).await);

        // As in a repository that forbids deletion.
        for (path, content) in &old {
            fs::write(path, content).unwrap();
        }
        assert!(
            fixture.decrypts("s1", "wal/before").await
                && !fixture.decrypts("s1", "wal/after").await
        );
        assert!(!first.poll().await.unwrap());
        let stale = fixture.reader(Some(&printed), None).await.unwrap();
        assert!(can_read(&stale, "wal/before").await && !can_read(&stale, "wal/after").await);
        stale.keys.require_newest().unwrap_err();
        let removed_host = fixture.try_open(&fixture.node("c")).await.map(drop).unwrap_err();
        assert!(removed_host.to_string().contains("newer encryption key"), "{removed_host}");
    }
}

#[tokio::test]
async fn two_changes_of_the_secret_survive_an_absent_repository_and_restarts() {
    let fixture = Fixture::new(1);
    let a = fixture.node("a");
    write(&fixture.open(&a).await, "wal/before").await.unwrap();
    fixture.unmount(0);
    for (new, former) in [("s2", "s1"), ("s3", "s2")] {
        a.set_secrets(&[new], Some(former));
        assert_wrong_repository(fixture.try_open(&a).await);
    }
    fixture.mount(0);
    write(&fixture.open(&a).await, "wal/after").await.unwrap();
    assert!(
        fixture.decrypts("s3", "wal/before").await && fixture.decrypts("s3", "wal/after").await
    );
    assert!(
        !fixture.decrypts("s1", "wal/after").await && !fixture.decrypts("s2", "wal/after").await
    );
}

#[tokio::test]
async fn an_interrupted_rotation_is_completed_with_the_same_key() {
    let fixture = Fixture::new(1);
    let a = fixture.node("a");
    fixture.open(&a).await;
    let state = a.member.status_file.with_file_name("repositories.json");
    let old = [state, wrappings(&fixture.repository(0), "s1").remove(0)];
    let old = old.map(|path| (fs::read(&path).unwrap(), path));
    a.set_secrets(&["s2"], Some("s1"));
    let key = fixture.open(&a).await.repository().keys.number();
    // As after a crash before and after the new wrapping was written.
    for is_wrapped in [true, false] {
        for (content, path) in &old {
            fs::write(path, content).unwrap();
        }
        if !is_wrapped {
            wrappings(&fixture.object(&format!("key/{key}")), "s2")
                .iter()
                .for_each(|path| fs::remove_file(path).unwrap());
        }
        assert_eq!(fixture.open(&a).await.repository().keys.number(), key);
        assert!(wrappings(&fixture.repository(0), "s1").is_empty());
    }
}

#[tokio::test]
async fn neither_an_upgrade_nor_an_abandoned_change_begins_a_new_key() {
    let fixture = Fixture::new(1).with_format_1().await;
    let a = fixture.node("a");
    // The secret was changed before the upgrade.
    a.set_secrets(&["s2"], Some("s1"));
    let watch = fixture.open(&a).await;
    for accepted in [&["typo", "s2"][..], &["s2"]] {
        a.set_secrets(accepted, Some("s1"));
        watch.poll().await.unwrap();
    }
    assert_eq!(fixture.open(&a).await.repository().keys.generation(), 0);
    assert!(wrappings(&fixture.repository(0), "typo").is_empty());
}

#[tokio::test]
async fn running_members_and_readers_follow_a_rotation() {
    let fixture = Fixture::new(2);
    let (a, b) = (fixture.node("a"), fixture.node("b"));
    let (first, second) = (fixture.open(&a).await, fixture.open(&b).await);
    let leaked = export(&first).await;
    let reader = fixture.reader(None, Some("s1")).await.unwrap();
    let follower = fixture.reader(Some(&leaked), None).await.unwrap();
    write(&first, "wal/0").await.unwrap();
    for generation in 2..6 {
        first.rotate_key().await.unwrap();
        assert!(second.poll().await.unwrap());
        assert_eq!(second.repository().keys.generation(), generation);
        let name = format!("wal/{generation}");
        write(&second, &name).await.unwrap();
        assert!(can_read(&reader, &name).await && !can_read(&follower, &name).await);
    }
    follower.keys.require_newest().unwrap_err();
    assert!(!is_exported(&second).await);
    let current = fixture.reader(Some(&export(&first).await), None).await.unwrap();
    assert!(can_read(&current, "wal/0").await && can_read(&current, "wal/5").await);

    // A member that has seen a key does not fall back to the leaked one when it is removed, and
    // repairs the repositories.
    let key = first.repository().keys.number();
    for index in 0..2 {
        let folder = fixture.repository(index).join("main/7/key").join(&key);
        files(&folder).iter().for_each(|path| fs::write(path, "x").unwrap());
        if index == 1 {
            fs::remove_dir_all(folder).unwrap();
        }
    }
    assert!(!fixture.decrypts("s1", "wal/5").await);
    assert_eq!(fixture.open(&b).await.repository().keys.number(), key);
    assert_eq!(wrappings(&fixture.repository(1), "s1").len(), 5);
    fs::remove_dir_all(fixture.repository(1).join("main/7/key")).unwrap();
    assert!(fixture.decrypts("s1", "wal/5").await);
}

#[tokio::test]
async fn forged_control_objects_are_refused_with_or_without_a_signature() {
    let fixture = Fixture::new(1).with_format_1().await;
    let a = fixture.node("a");
    let watch = fixture.open(&a).await;
    let repositories = &watch.repository().repositories;
    let third =
        TimelineHistory::parse(Timeline(3), &format!("{HISTORY}2\t0/4000000\tx\n")).unwrap();
    repositories
        .create("timeline/00000003", wal::signed_history(repositories, &third))
        .await
        .unwrap();
    let signed = fs::read_to_string(fixture.object("timeline/00000003")).unwrap();
    assert_eq!(
        TimelineHistory::parse(Timeline(3), &signed).unwrap(),
        third,
        "older versions parse the signature as a comment"
    );
    watch.rotate_key().await.unwrap();
    let reader = fixture.reader(Some(&export(&watch).await), None).await.unwrap();
    let history =
        async |timeline| wal::history_text(&reader.repositories, Timeline(timeline)).await;
    assert_eq!(history(2).await.unwrap().unwrap(), HISTORY);
    assert_eq!(history(3).await.unwrap().unwrap(), third.render());
    let forgeries = [
        (2, HISTORY.replace("0/3", "0/2")),
        (3, signed.replace("0/4", "0/5")),
        (3, third.render().replace("0/4", "0/5")),
        (3, String::new()),
        (4, signed.clone()),
        (4, third.render()),
    ];
    for (timeline, forged) in forgeries {
        fs::write(fixture.object(&format!("timeline/{timeline:08X}")), &forged).unwrap();
        assert!(matches!(history(timeline).await, Err(Error::Damaged { .. })), "{forged}");
    }

    let unsigned = fs::read_to_string(fixture.object("id")).unwrap();
    let deposing = unsigned.replace("\"north\"", "\"south\",\"turn\":9");
    fs::write(fixture.object("id"), &deposing).unwrap();
    repositories.verify_ownership().await.unwrap();
    assert_wrong_repository(watch.poll().await);
    assert_wrong_repository(fixture.try_open(&fixture.node("new")).await);
    reader.repositories.owner().await.unwrap_err();

    // A real promotion deposes the owner, and its `id` cannot be replayed after ownership has
    // returned.
    fs::write(fixture.object("id"), &unsigned).unwrap();
    reader.repositories.take_ownership(owner("south"), 3).await.unwrap();
    assert!(matches!(watch.poll().await, Err(Error::Deposed { .. })));
    let replayed = fs::read_to_string(fixture.object("id")).unwrap();
    reader.repositories.take_ownership(owner("north"), 3).await.unwrap();
    fixture.open(&a).await;
    for forged in [replayed.clone(), replayed.replace("\"turn\":", "\"turn\":9")] {
        fs::write(fixture.object("id"), forged).unwrap();
        assert_wrong_repository(fixture.try_open(&a).await);
    }
}

#[tokio::test]
async fn printed_keys_of_other_clusters_do_not_count_and_removed_ones_still_do() {
    let fixture = Fixture::new(1).with_format_1().await;
    let watch = fixture.open(&fixture.node("a")).await;
    let mut other = fixture.node("b");
    other.member.cluster = "other".to_owned();
    let foreign = export(&fixture.open(&other).await).await;
    let printed = format!("{foreign}\n{}", export(&watch).await);
    let reader = fixture.reader(Some(&printed), None).await.unwrap();
    assert_eq!((reader.keys.count(), reader.keys.generation()), (1, 0));
    wal::history(&reader.repositories, Timeline(2)).await.unwrap().unwrap();

    watch.rotate_key().await.unwrap();
    let printed = format!("{foreign}\n{}", export(&watch).await);
    fs::remove_dir_all(fixture.object(&format!("key/{}", watch.repository().keys.number())))
        .unwrap();
    fs::write(fixture.object("timeline/00000002"), HISTORY.replace("0/3", "0/2")).unwrap();
    let reader = fixture.reader(Some(&printed), None).await.unwrap();
    assert_eq!(reader.keys.count(), 2);
    wal::history(&reader.repositories, Timeline(2)).await.unwrap_err();
}

#[tokio::test]
async fn a_copy_becomes_a_new_cluster_and_two_lost_repositories_can_be_accepted() {
    let fixture = Fixture::new(2);
    let (a, joined, mut renamed) = (fixture.node("a"), fixture.node("b"), fixture.node("c"));
    fixture.open(&a).await;
    for copy in [&joined, &renamed] {
        fs::copy(a.member.data.join(PGDATA_FILE), copy.member.data.join(PGDATA_FILE)).unwrap();
    }
    renamed.member.cluster = "other".to_owned();
    fixture.open(&renamed).await;
    (0..2).for_each(|index| fs::remove_dir_all(fixture.repository(index).join("main")).unwrap());
    assert_wrong_repository(fixture.try_open(&joined).await);
    for index in 0..2 {
        fixture.accept(&joined, index).await.unwrap();
    }
    assert!(
        fixture
            .open(&a)
            .await
            .repository()
            .repositories
            .health()
            .iter()
            .all(|health| health.failure.is_none())
    );
}

#[tokio::test]
async fn each_demotion_has_one_successor() {
    let fixture = Fixture::new(2);
    let watch = fixture.open(&fixture.node("a")).await;
    let reader = fixture.reader(Some(&export(&watch).await), None).await.unwrap();
    let all = &reader.repositories;
    let only = |index: usize| all.subset(&[all.repositories[index].config().clone()]).unwrap();
    let reserve = async |reached: &Repositories, timeline, name| {
        let arbiters = reached.arbiters(Timeline(timeline), 2).await.unwrap()?;
        Some(arbiters.reserve(name).await.unwrap())
    };
    for (timeline, winner, loser) in [(3, "south", "southwest"), (11, "southwest", "south")] {
        all.name_arbiter(
            Timeline(timeline),
            &all.choose_arbiter(Timeline(timeline)).await.unwrap(),
        )
        .await
        .unwrap();
        assert_eq!(reserve(&only(0), timeline, winner).await, Some(true));
        assert_eq!(reserve(&only(1), timeline, loser).await, None);
        assert_eq!(reserve(all, timeline, loser).await, Some(false));
        assert_eq!(reserve(all, timeline, winner).await, Some(true), "it may repeat the command");
    }
    assert_eq!(reserve(&only(0), 19, "south").await, None, "no arbiter is named");
    assert_eq!(reserve(all, 19, "south").await, Some(true));
    assert_eq!(reserve(all, 19, "north").await, Some(false));

    // Without conditional writes, while the first site's last write is still on its way.
    all.repositories[0].conditional_writes.store(false, std::sync::atomic::Ordering::Relaxed);
    all.name_arbiter(Timeline(32), &all.choose_arbiter(Timeline(32)).await.unwrap()).await.unwrap();
    assert_eq!(reserve(all, 32, "south").await, Some(true));
    let (winner, delayed) = (fixture.object("successor/00000020.winner"), fixture.path("delayed"));
    fs::rename(&winner, &delayed).unwrap();
    assert_eq!(reserve(all, 32, "north").await, Some(false));
    fs::rename(&delayed, &winner).unwrap();
    assert_eq!(reserve(all, 32, "south").await, Some(true));
}
