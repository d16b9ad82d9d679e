//! Keys, records, restores and retention across upgrades, in directory repositories.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::data_dir::standalone::SetOverrides;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::{SystemId, hex};

use super::*;
use crate::base::manifest::{FileList, Manifest, Pack, RETENTION_LOCK, list_manifests};
use crate::base::{BackupList, BackupSummary};
use crate::member::BackupMember;
use crate::member::upgrades::KnownUpgrades;
use crate::operations::restore::RestoreOptions;
use crate::operations::source::{refuse_time_near_damaged_upgrade, system_at_target};
use crate::repositories::RepositoryWatch;
use crate::restore::{RangeEnd, RecoveryTarget};
use crate::retention::{RetentionCounts, RetentionRules, expire_backups, manual};
use crate::{RepositoryConfig, RepositoryOwner, wal};

const DAY: u64 = 86_400_000;
const PACKAGE: [u8; 2500] = [9; 2500];

struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        ["r0", "r1"].iter().for_each(|name| fs::create_dir(fixture.path(name)).unwrap());
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn repositories(&self, names: &[&str]) -> Repositories {
        let config = |name: &&str| RepositoryConfig {
            address: self.path(name).display().to_string(),
            ..Default::default()
        };
        let configs: Vec<_> = names.iter().map(config).collect();
        Repositories::open(&configs, 1).unwrap().retry_timeout(Duration::ZERO)
    }

    fn member(&self, name: &str) -> BackupMember {
        let data = self.path(name).join("data");
        fs::create_dir_all(&data).unwrap();
        BackupMember {
            name: name.to_owned(),
            cluster: "main".to_owned(),
            control_plane: "north".to_owned(),
            server: LocalTarget {
                socket_dir: data.clone(),
                port: 1,
                login: Login::new("postgres", Password::new("none").unwrap()).unwrap(),
                dbname: "postgres".to_owned(),
                fallback: LoginFallback::new(15),
            },
            data,
            user: OsUser::current().unwrap(),
            secrets: vec!["secret".to_owned()],
            secret_source: None,
            status_file: self.path(name).join("backup.json"),
        }
    }

    async fn try_open(
        &self,
        member: &BackupMember,
        system: &str,
    ) -> Result<RepositoryWatch, Error> {
        RepositoryWatch::open(member, system, &self.repositories(&["r0", "r1"])).await
    }

    async fn open(&self, member: &BackupMember, system: &str) -> OpenRepository {
        self.try_open(member, system).await.unwrap().repository().clone()
    }

    /// Lets a member learn of an upgrade or its reversal, and opens the cluster's backups.
    async fn follow(&self, member: &BackupMember, upgrade: &UpgradeRecord) -> OpenRepository {
        let system = if upgrade.reverted { &upgrade.old_system } else { &upgrade.new_system };
        KnownUpgrades::update(member, system, Some(upgrade.clone()), None).unwrap();
        self.open(member, system).await
    }

    /// Checks whether a printed key alone decrypts the object `config/a` in one repository.
    async fn decrypts(&self, repository: &str, system: &str, key: &str) -> bool {
        let repositories = self.repositories(&[repository]).with_prefix(&format!("main/{system}"));
        let opened = OpenRepository::read(&repositories, Some(key), &[]).await.unwrap();
        opened.repositories.read_decrypted(&opened.cipher, "config/a", 9).await.unwrap().is_some()
    }
}

/// Day N has the WAL from N GiB on.
fn lsn(day: u64) -> Lsn {
    Lsn(day << 30)
}

/// An upgrade shortly after the backup of `day`.
fn upgrade(old: &str, new: &str, timeline: u32, day: u64) -> UpgradeRecord {
    UpgradeRecord {
        operation: day,
        from: 15,
        to: 18,
        at: WallMillis(day * DAY + 5000),
        old_system: old.to_owned(),
        new_system: new.to_owned(),
        timeline: Timeline(timeline),
        checkpoint: Lsn(lsn(day).0 + 400),
        start: lsn(day + 1),
        package_digest: hex::encode(ring::digest::digest(&ring::digest::SHA256, &PACKAGE)),
        package_bytes: PACKAGE.len() as u64,
        reverted: false,
    }
}

fn reverted(upgrade: &UpgradeRecord) -> UpgradeRecord {
    UpgradeRecord { reverted: true, ..upgrade.clone() }
}

async fn add_history(repository: &OpenRepository, timeline: u32, ancestors: &[(u32, Lsn)]) {
    let text: String = ancestors.iter().map(|(id, end)| format!("{id}\t{end}\ttest\n")).collect();
    let history = TimelineHistory::parse(Timeline(timeline), &text).unwrap();
    let object = wal::signed_history(&repository.repositories, &history);
    repository.repositories.create(&format!("timeline/{timeline:08X}"), object).await.unwrap();
}

/// Stores a backup at the start of `day`, and 1,000 bytes of WAL from the next second.
async fn add_day(repository: &OpenRepository, timeline: u32, day: u64) -> String {
    let (id, timeline) = (format!("202601{day:02}T000000Z-0001"), Timeline(timeline));
    let pack = format!("{id}-000000");
    repository.repositories.create(&format!("pack/{pack}"), "pack".into()).await.unwrap();
    let (from, to) = (lsn(day), Lsn(lsn(day).0 + 1000));
    let chunk = wal::WalChunk { timeline, from, to, writer: "w".to_owned() };
    let content = [&(day * DAY + 1000).to_be_bytes()[..], &[0; 1000]].concat();
    create(repository, &chunk.name(), &content).await.unwrap();
    let summary = BackupSummary {
        id: id.clone(),
        label: String::new(),
        system: SystemId(repository.repositories.system().parse().unwrap()),
        version: 150_013,
        standby: false,
        timeline,
        start: from,
        stop_timeline: timeline,
        stop: Lsn(from.0 + 100),
        began: WallMillis(day * DAY),
        ended: WallMillis(day * DAY + 1),
        next_xid: day * 100,
        data_bytes: 4,
        new_bytes: 4,
        damaged: Vec::new(),
    };
    let packs = vec![Pack { id: pack, bytes: 4, contents: None, needs: Vec::new() }];
    let manifest = Manifest { summary, list: FileList { packs, ..FileList::default() } };
    manifest.create(&repository.repositories, &repository.cipher).await.unwrap();
    id
}

async fn count(repository: &OpenRepository, folder: &str) -> usize {
    repository.repositories.list(folder, "").await.unwrap().len()
}

#[tokio::test]
async fn exported_key_opens_the_backups_of_every_later_version() {
    let fixture = Fixture::new();
    let (a, b, late) = (fixture.member("a"), fixture.member("b"), fixture.member("late"));
    KnownUpgrades::update(&a, "7", None, None).unwrap();
    let old = fixture.open(&a, "7").await;
    let key = old.keys.export(&old.repositories).await.unwrap();

    let early = fixture.try_open(&a, "8").await.map(drop).unwrap_err().to_string();
    assert!(early.contains("confirms system identifier 8"), "{early}");
    assert!(!fixture.path("r0/main/8").exists());

    // One member remembers the key, and the other has never seen the repositories.
    let first = upgrade("7", "8", 2, 1);
    let (one, other) = tokio::join!(fixture.follow(&a, &first), fixture.follow(&b, &first));
    for new in [&one, &other] {
        assert_eq!((new.keys.count(), new.keys.number()), (1, old.keys.number()));
        assert!(new.keys.are_exported(&new.repositories).await.unwrap());
    }
    let newest = fixture.follow(&late, &upgrade("8", "9", 4, 2)).await;
    create(&newest, "config/a", b"plain").await.unwrap();
    assert!(fixture.decrypts("r0", "9", &key).await && fixture.decrypts("r1", "9", &key).await);
    for repository in [&old, &one, &newest] {
        let chain = repository.upgrades().await.unwrap();
        assert_eq!((chain.systems(), chain.current()), (vec!["7", "8", "9"], "9"));
    }

    // Another cluster of the same name gets its own key and history.
    KnownUpgrades::update(&a, "10", None, None).unwrap();
    let unrelated = fixture.open(&a, "10").await;
    assert_ne!(unrelated.keys.number(), old.keys.number());
    assert_eq!(unrelated.upgrades().await.unwrap(), UpgradeChain::single("10"));
}

#[tokio::test]
async fn repository_that_is_unmounted_during_the_upgrade_gets_the_key_later() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 2, 1));
    let a = fixture.member("a");
    let old = fixture.open(&a, "7").await;
    let key = old.keys.export(&old.repositories).await.unwrap();
    fs::rename(fixture.path("r1"), fixture.path("disk")).unwrap();
    fs::create_dir(fixture.path("r1")).unwrap();

    let new = fixture.follow(&a, &first).await;
    create(&new, "config/a", b"plain").await.unwrap();
    fs::remove_dir(fixture.path("r1")).expect("nothing is written below the mount point");

    fs::rename(fixture.path("disk"), fixture.path("r1")).unwrap();
    new.repositories.recheck(true).await.unwrap();
    new.repositories.catch_up().await.unwrap();
    assert!(fixture.decrypts("r1", "8", &key).await);
    let alone = fixture.repositories(&["r1"]).with_prefix("main/7");
    let alone = OpenRepository::read(&alone, None, &a.secrets).await.unwrap();
    assert_eq!(alone.upgrades().await.unwrap().current(), "8");
}

#[tokio::test]
async fn reversal_returns_to_the_old_backups_with_a_rotated_key() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 2, 1));
    let a = fixture.member("a");
    fixture.open(&a, "7").await;
    fixture.follow(&a, &first).await;
    let watch = fixture.try_open(&a, "8").await.unwrap();
    watch.rotate_key().await.unwrap();

    let back = fixture.follow(&a, &reverted(&first)).await;
    assert_eq!(back.keys.number(), watch.repository().keys.number());
    add_history(&back, 5, &[(2, lsn(2))]).await;
    let chain = watch.repository().upgrades().await.unwrap();
    assert_eq!((chain.systems(), chain.current()), (vec!["7", "8"], "7"));
    assert!(chain.why_former("8").unwrap().contains("reverted"));

    let again = fixture.follow(&a, &upgrade("7", "9", 5, 3)).await.upgrades().await.unwrap();
    assert_eq!((again.systems(), again.current()), (vec!["7", "8", "9"], "9"));
}

#[tokio::test]
async fn old_backups_that_another_cluster_continues_are_a_separate_history() {
    let fixture = Fixture::new();
    let (a, b) = (fixture.member("a"), fixture.member("b"));
    let old = fixture.open(&a, "7").await;
    let new = fixture.follow(&a, &upgrade("7", "8", 2, 1)).await;
    add_history(&old, 10, &[(2, lsn(1))]).await;
    let chain = old.upgrades().await.unwrap();
    assert_eq!((chain.systems(), chain.abandoned("7").count()), (vec!["7"], 1));
    assert_eq!(new.upgrades().await.unwrap(), UpgradeChain::single("8"));

    // An upgrade must not hide that a standby cluster was promoted.
    new.repositories.take_ownership(owner("south", "8"), 4).await.unwrap();
    KnownUpgrades::update(&b, "9", Some(upgrade("8", "9", 4, 2)), None).unwrap();
    assert!(
        matches!(fixture.try_open(&b, "9").await.map(drop), Err(Error::Deposed { system, .. }) if system == "8")
    );

    // Nor must a reversal.
    KnownUpgrades::update(&a, "7", Some(reverted(&upgrade("7", "8", 2, 1))), None).unwrap();
    assert!(
        matches!(fixture.try_open(&a, "7").await.map(drop), Err(Error::Deposed { system, .. }) if system == "8")
    );
}

fn owner(control_plane: &str, system: &str) -> RepositoryOwner {
    let [cluster, system, control_plane] = ["main", system, control_plane].map(str::to_owned);
    RepositoryOwner { cluster, system, control_plane }
}

impl Fixture {
    /// Opens one repository, as a data center does that cannot reach the other.
    async fn open_alone(&self, repository: &str, system: &str) -> Repositories {
        let repositories = self.repositories(&[repository]).with_prefix(&format!("main/{system}"));
        OpenRepository::read(&repositories, None, &["secret".to_owned()])
            .await
            .unwrap()
            .repositories
    }
}

#[tokio::test]
async fn a_promotion_deposes_a_cluster_that_has_left_its_version() {
    let first = upgrade("7", "8", 2, 1);
    for (steps, promoted, current) in [
        (vec![first.clone()], "7", "8"),
        (vec![upgrade("7", "8", 40, 1)], "7", "8"),
        (vec![first.clone(), upgrade("8", "9", 4, 2)], "7", "9"),
        (vec![first.clone(), reverted(&first)], "8", "7"),
    ] {
        let fixture = Fixture::new();
        let a = fixture.member("a");
        fixture.open(&a, "7").await;
        for step in &steps {
            fixture.follow(&a, step).await;
        }
        let watch = fixture.try_open(&a, current).await.unwrap();
        let south = fixture.open_alone("r1", promoted).await;
        south.take_ownership(owner("south", promoted), 2).await.unwrap();
        let side = |system| watch.repository().for_system(system);
        for (system, timeline) in [("8", 3), (current, 5), (promoted, 10)] {
            add_history(&side(system), timeline, &[(2, lsn(1))]).await;
        }
        // A later change of the owner does not hide the promotion.
        south.succeed_owner(owner("south", promoted), 11).await.unwrap();
        for result in [watch.refresh().await, fixture.try_open(&a, current).await.map(drop)] {
            let is_deposed =
                matches!(&result, Err(Error::Deposed { leader, .. }) if leader == "south");
            assert!(is_deposed, "{steps:?}: {result:?}");
        }
        assert_eq!(replacing_system(&south).await.unwrap(), None);
        assert_eq!(side(current).upgrades().await.unwrap().current(), promoted, "{steps:?}");

        // The operator decides for this side after all.
        let north = fixture.open_alone("r0", current).await;
        north.succeed_owner(owner("north", current), 59).await.unwrap();
        let resumed = fixture.open(&a, current).await;
        add_history(&resumed, 60, &[(2, lsn(1))]).await;
        assert_eq!(resumed.upgrades().await.unwrap().current(), current, "{steps:?}");
    }
}

#[tokio::test]
async fn one_repository_deposes_a_cluster_after_many_timelines_and_two_upgrades() {
    let fixture = Fixture::new();
    let a = fixture.member("a");
    fixture.open(&a, "7").await;
    fixture.follow(&a, &upgrade("7", "8", 40, 1)).await;
    fixture.follow(&a, &upgrade("8", "9", 42, 2)).await;
    let watch = fixture.try_open(&a, "9").await.unwrap();
    fixture.open_alone("r1", "7").await.take_ownership(owner("south", "7"), 2).await.unwrap();
    fs::remove_file(fixture.path("r1/main/8/id")).unwrap();
    for system in ["7", "8"] {
        fs::write(fixture.path(&format!("r0/main/{system}/id")), "unreadable").unwrap();
    }
    // After a failback, this would be an outdated repository.
    for (since, is_deposed) in [(None, false), (Some(18), false), (Some(1), true)] {
        KnownUpgrades::update(&a, "9", None, since).unwrap();
        assert_eq!(matches!(watch.refresh().await, Err(Error::Deposed { .. })), is_deposed);
    }
}

#[tokio::test]
async fn a_promotion_by_an_earlier_release_deposes_an_upgraded_cluster() {
    for (turn, is_promotion) in [(10, true), (19, false)] {
        let fixture = Fixture::new();
        let a = fixture.member("a");
        fixture.open(&a, "7").await;
        fixture.follow(&a, &upgrade("7", "8", 2, 1)).await;
        let south = fixture.open_alone("r1", "7").await;
        south.succeed_owner(owner("south", "7"), turn).await.unwrap();
        let watch = fixture.try_open(&a, "8").await.unwrap();
        let path = fixture.path("r1/main/7/id");
        let id = fs::read_to_string(&path).unwrap().replace(r#","promotions":[]"#, "");
        fs::write(path, id).unwrap();
        assert_eq!(matches!(watch.refresh().await, Err(Error::Deposed { .. })), is_promotion);
    }
}

#[tokio::test]
async fn a_restored_copy_of_the_old_version_deposes_nobody() {
    let fixture = Fixture::new();
    let a = fixture.member("a");
    // The member is down during a promotion and its failback.
    let old = fixture.open(&a, "7").await.repositories;
    old.take_ownership(owner("south", "7"), 2).await.unwrap();
    old.succeed_owner(owner("north", "7"), 11).await.unwrap();
    fixture.follow(&a, &upgrade("7", "8", 12, 1)).await;
    let (watch, copy) =
        (fixture.try_open(&a, "8").await.unwrap(), fixture.open_alone("r1", "7").await);
    copy.succeed_owner(owner("copy", "7"), 19).await.unwrap();
    watch.refresh().await.unwrap();
    copy.take_ownership(owner("standby", "7"), 3).await.unwrap();
    watch.refresh().await.unwrap();
}

#[tokio::test]
async fn a_repository_that_has_missed_a_failback_deposes_nobody() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 30, 1));
    let (a, late) = (fixture.member("a"), fixture.member("late"));
    let old = fixture.open(&a, "7").await.repositories;
    old.take_ownership(owner("south", "7"), 2).await.unwrap();
    let secrets = ["secret".to_owned()];
    let read = OpenRepository::read(&old, None, &secrets).await.unwrap();
    assert!(read.has_displaced("north", 10).await.unwrap());
    assert!(!read.has_displaced("north", 18).await.unwrap(), "it was restored later");
    let stale = fs::read(fixture.path("r1/main/7/id")).unwrap();
    old.take_ownership(owner("north", "7"), 10).await.unwrap();
    fixture.open(&a, "7").await;
    fixture.follow(&a, &first).await;
    fs::write(fixture.path("r1/main/7/id"), stale).unwrap();
    fs::remove_file(fixture.path("r0/main/7/id")).unwrap();
    for (member, since) in [(&a, None), (&late, None), (&late, Some(18))] {
        KnownUpgrades::update(member, "8", Some(first.clone()), since).unwrap();
        fixture.try_open(member, "8").await.unwrap().refresh().await.unwrap();
    }
}

#[tokio::test]
async fn an_outdated_or_tied_owner_neither_deposes_nor_replaces_the_current_one() {
    for (other, turn) in [("south", 7), ("east", 14)] {
        let fixture = Fixture::new();
        let (a, new) = (fixture.member("a"), fixture.member("new"));
        fixture.open(&a, "7").await;
        let (r0, r1) = (fixture.open_alone("r0", "7").await, fixture.open_alone("r1", "7").await);
        r0.take_ownership(owner("north", "7"), 6).await.unwrap();
        RepositoryWatch::open(&a, "7", &fixture.repositories(&["r0"])).await.unwrap();
        r1.succeed_owner(owner(other, "7"), turn).await.unwrap();
        r0.succeed_owner(owner(other, "7"), 7).await.unwrap_err();
        r1.has_later_owner(&a, 14, None).await.unwrap_err();
        fs::create_dir(fixture.path("unmounted")).unwrap();
        let partial = fixture.repositories(&["unmounted", "r1"]).with_prefix("main/7");
        partial.has_later_owner(&new, 22, None).await.unwrap_err();
        partial.has_later_owner(&new, 22, Some(14)).await.unwrap_err();

        fixture.open(&a, "7").await;
        assert_eq!(r1.owner().await.unwrap(), Some(owner("north", "7")));
        r1.take_ownership(owner(other, "7"), 14).await.unwrap();
        assert!(partial.has_later_owner(&a, 14, None).await.unwrap());
        assert!(partial.has_later_owner(&a, 90, Some(14)).await.unwrap(), "after many failovers");
    }
}

#[tokio::test]
async fn recovery_targets_select_the_version_of_their_time() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 1, 1));
    let a = fixture.member("a");
    let old = fixture.open(&a, "7").await;
    let old_backup = add_day(&old, 1, 1).await;
    let new = fixture.follow(&a, &first).await;
    add_history(&new, 3, &[(1, lsn(2)), (2, lsn(2))]).await;
    add_day(&new, 3, 2).await;
    let to = |target| RestoreOptions {
        target,
        inclusive: true,
        timeline: None,
        backup: None,
        tablespaces: None,
        bin_dir: None,
        settings: SetOverrides::default(),
    };
    let time = |at| to(RecoveryTarget::time(WallMillis(at)));
    let chain = new.upgrades().await.unwrap();
    for (options, system) in [
        (to(RecoveryTarget::Latest), "8"),
        (time(first.at.0 - 1), "7"),
        (time(first.at.0), "8"),
        (to(RecoveryTarget::Lsn(first.checkpoint)), "7"),
        (to(RecoveryTarget::Lsn(first.start)), "8"),
        (to(RecoveryTarget::Transaction(150)), "7"),
        (to(RecoveryTarget::Transaction(250)), "8"),
        (RestoreOptions { backup: Some(old_backup), ..to(RecoveryTarget::Latest) }, "7"),
        (RestoreOptions { timeline: Some(Timeline(1)), ..to(RecoveryTarget::Latest) }, "7"),
    ] {
        assert_eq!(system_at_target(&new, &chain, &options).await.unwrap(), system, "{options:?}");
    }

    // The old WAL reaches the upgrade only if it includes the checkpoint.
    let short = UpgradeRecord { checkpoint: Lsn(lsn(1).0 + 1000), ..first.clone() };
    for (upgrade, end) in [
        (&first, (first.at, RangeEnd::EndOfWal)),
        (&short, (WallMillis(DAY + 1000), RangeEnd::Gap)),
    ] {
        let mut catalog = old.catalog(None).await.unwrap();
        catalog.end_at_upgrade(upgrade);
        let range = catalog.ranges()[0];
        assert_eq!((range.window.times.1, range.end), end);
    }

    let back = fixture.follow(&a, &reverted(&first)).await;
    let chain = back.upgrades().await.unwrap();
    assert_eq!(chain.abandoned("7").collect::<Vec<_>>(), [&reverted(&first)]);
    assert_eq!(system_at_target(&back, &chain, &time(3 * DAY)).await.unwrap(), "7");
}

#[tokio::test]
async fn old_backups_expire_once_the_new_version_satisfies_the_policy() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 1, 2));
    let a = fixture.member("a");
    let old = fixture.open(&a, "7").await;
    add_day(&old, 1, 1).await;
    let last_old = add_day(&old, 1, 2).await;
    let new = fixture.follow(&a, &first).await;
    add_history(&new, 3, &[(1, lsn(3)), (2, lsn(3))]).await;

    let file = fixture.path("package");
    fs::write(&file, [8; PACKAGE.len()]).unwrap();
    let other = upgrade("7", "99", 1, 2);
    assert!(package::upload(&new, &other, &file, &a.user).await.is_err());
    assert!(!package::is_stored(&new.repositories, &other).await.unwrap());
    fs::write(&file, PACKAGE).unwrap();
    package::upload(&new, &first, &file, &a.user).await.unwrap();
    package::download(&new, &first, &fixture.path("copy"), &a.user).await.unwrap();
    assert_eq!(fs::read(fixture.path("copy")).unwrap(), PACKAGE);

    // Runs retention on this day and the next, and returns the number of old backups.
    let expire = async |day: u64, backups: usize| {
        let counts = RetentionCounts { backups, ..RetentionCounts::NONE };
        let current = Some(Timeline(3));
        let rules = RetentionRules { window_ms: DAY, counts, current, ..Default::default() };
        for day in [day, day + 1] {
            let now = WallMillis(day * DAY);
            expire_backups(&new.repositories, &new.cipher, &rules, now).await.unwrap();
        }
        BackupList::read(&old.repositories, &old.cipher).await.unwrap().readable.len()
    };
    assert_eq!(expire(10, 1).await, 1, "the last backup stays while there is no newer one");
    assert!(manual::may_expire(&old, &last_old).await.is_err());
    add_day(&new, 3, 12).await;
    assert_eq!(expire(13, 2).await, 1, "keep_backups counts both versions");
    assert_eq!((count(&old, "pack").await, count(&old, "wal").await), (1, 1));
    assert!(package::is_stored(&new.repositories, &first).await.unwrap());
    manual::may_expire(&old, &last_old).await.unwrap();

    assert_eq!(expire(15, 1).await, 0);
    expire(17, 1).await;
    assert_eq!((count(&old, "pack").await, count(&old, "wal").await), (0, 0));
    assert!(package::stored_parts(&new.repositories, &first).await.unwrap().is_empty());
    assert_eq!((count(&new, "backup").await, count(&new, "pack").await), (1, 1));
}

#[tokio::test]
async fn packs_stay_while_a_backup_of_a_later_version_needs_them() {
    // Backup IDs of the fixture are in January 2026.
    const JANUARY: u64 = 20_453;
    for (is_separate, has_other_key) in [(false, false), (true, false), (true, true)] {
        let fixture = Fixture::new();
        let a = fixture.member("a");
        let old = fixture.open(&a, "7").await;
        let shared = format!("{}-000000.7", add_day(&old, 1, 1).await);
        let at = WallMillis((JANUARY + 1) * DAY);
        let new = fixture.follow(&a, &UpgradeRecord { at, ..upgrade("7", "8", 1, 1) }).await;
        add_history(&new, 3, &[(1, lsn(2)), (2, lsn(2))]).await;
        let (repositories, id) = (&new.repositories, add_day(&new, 3, 2).await);
        let name = [format!("backup/{id}")];
        let mut manifest = Manifest::read(repositories, &new.cipher, &id).await.unwrap().unwrap();
        manifest.list.packs[0].id = shared.clone();
        repositories.remove(&name).await.unwrap();
        let cipher = if has_other_key { Cipher::new(&[1; 32]) } else { new.cipher.clone() };
        manifest.create(repositories, &cipher).await.unwrap();
        if is_separate {
            add_history(&old, 10, &[(1, lsn(2))]).await;
            add_day(&old, 10, 4).await;
            add_day(&old, 10, 5).await;
        }
        let (owner, timeline) = if is_separate { (&old, 10) } else { (&new, 3) };
        let expire = async |first_day: u64| {
            let (counts, current) = (RetentionCounts::NONE, Some(Timeline(timeline)));
            let rules = RetentionRules { window_ms: DAY, counts, current, ..Default::default() };
            for day in first_day..first_day + 3 {
                let now = WallMillis((JANUARY + day) * DAY);
                expire_backups(&owner.repositories, &owner.cipher, &rules, now).await.unwrap();
            }
            assert!(old.repositories.read(RETENTION_LOCK).await.unwrap().is_some());
            (list_manifests(&old.repositories).await.unwrap().len(), count(&old, "pack").await)
        };
        let own = usize::from(is_separate);
        assert_eq!(expire(10).await, (own, own + 1), "{is_separate} {has_other_key}");
        assert!(repositories.read(&format!("pack/{shared}")).await.unwrap().is_some());
        let missing = crate::base::find_missing_object(repositories, &cipher, &id).await;
        assert_eq!(missing.unwrap(), None);

        repositories.remove(&name).await.unwrap();
        assert_eq!(expire(20).await, (own, own));
    }
}

#[tokio::test]
async fn damaged_records_still_show_which_system_is_current() {
    let (fixture, first) = (Fixture::new(), upgrade("7", "8", 1, 1));
    let a = fixture.member("a");
    let old = fixture.open(&a, "7").await;
    add_day(&old, 1, 1).await;
    let new = fixture.follow(&a, &first).await;
    add_history(&new, 3, &[(1, lsn(2)), (2, lsn(2))]).await;
    for prefix in ["r0/main/7", "r0/main/8", "r1/main/7", "r1/main/8"] {
        fs::write(fixture.path(prefix).join(first.name()), "damaged").unwrap();
    }
    assert!(matches!(old.upgrades().await, Err(Error::Damaged { .. })));
    let replacing = async |one: &OpenRepository| replacing_system(&one.repositories).await.unwrap();
    assert_eq!((replacing(&old).await, replacing(&new).await), (Some("8".to_owned()), None));
    reverted(&first).store(&old).await.unwrap();
    assert_eq!((replacing(&old).await, replacing(&new).await), (None, Some("7".to_owned())));
}

#[tokio::test]
async fn reversal_is_recorded_although_the_new_version_was_never_backed_up() {
    let fixture = Fixture::new();
    let a = fixture.member("a");
    add_day(&fixture.open(&a, "7").await, 1, 1).await;
    let old = fixture.follow(&a, &reverted(&upgrade("7", "8", 1, 1))).await;
    let chain = old.upgrades().await.unwrap();
    assert_eq!((chain.current(), chain.abandoned("7").count()), ("7", 1));
    let rules = RetentionRules::default();
    expire_backups(&old.repositories, &old.cipher, &rules, WallMillis(2 * DAY)).await.unwrap();
    assert!(!fixture.path("r0/main/8").exists());
}

#[tokio::test]
async fn damaged_records_refuse_the_times_that_may_be_discarded() {
    let new_system = ((DAY / 1000 + 4) << 32).to_string();
    let (fixture, first) = (Fixture::new(), upgrade("7", &new_system, 1, 1));
    let a = fixture.member("a");
    let old = fixture.open(&a, "7").await;
    add_day(&old, 1, 1).await;
    add_history(&fixture.follow(&a, &first).await, 3, &[(1, lsn(2)), (2, lsn(2))]).await;
    add_history(&old, 4, &[(1, lsn(3))]).await;
    add_day(&old, 4, 3).await;
    for repository in ["r0/main", "r1/main"] {
        for system in ["7", &new_system] {
            fs::write(fixture.path(repository).join(system).join(first.name()), "damaged").unwrap();
        }
    }
    let catalog = old.catalog(None).await.unwrap();
    for (backup, at, is_allowed) in [(0, DAY + 500, true), (0, 2 * DAY, false), (1, 4 * DAY, true)]
    {
        let target = RecoveryTarget::Time(WallMillis(at).into());
        let backup = &catalog.backups.readable[backup];
        let checked = refuse_time_near_damaged_upgrade(&old, &catalog, backup, &target).await;
        assert_eq!(checked.is_ok(), is_allowed, "{at}: {checked:?}");
    }
}
