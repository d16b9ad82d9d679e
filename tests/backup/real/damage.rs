//! Tests of damage to any single object, in one repository or in both: a restore is either correct
//! or refused with the remaining recoverable range. Also tests recovery targets on abandoned
//! timelines.

use std::collections::BTreeSet;
use std::fs;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use quorate_backup::check::Options;
use quorate_backup::repositories::{self, OpenRepository};
use quorate_backup::restore::{Catalog, RestorePlan, WallMicros};
use quorate_backup::test_restore::{self, RepositorySelection, TestRestoreRecord, Verification};
use quorate_backup::wal::{DamageStop, WalChunk, WalFetcher, WalSource, WalUploader, now};
use quorate_backup::{Error, retention};
use quorate_domain::state::backup::BackupCoverage;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::Segment;
use quorate_types::Lsn;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SEGMENT: u64 = 1 << 20;
const REPOSITORIES: [&str; 2] = ["north", "south"];

/// The time and LSN just after a commit.
#[derive(Debug, Clone, Copy)]
struct CommitPoint {
    time: WallMicros,
    lsn: Lsn,
}

/// A small cluster that is archived into two directories.
struct ArchivedCluster {
    /// The server of each timeline. Their `pg_wal` directories are the reference.
    servers: Vec<Postgres>,
    /// In memory if possible: repositories and restores sync every file.
    dir: tempfile::TempDir,
    repository: OpenRepository,
    uploader: WalUploader,
    printed_key: String,
    prefix: String,
}

fn open_repositories(dir: &Path) -> Repositories {
    let address = |name| path_str(&dir.join(name)).to_owned();
    let config =
        |name| quorate_backup::RepositoryConfig { address: address(name), ..Default::default() };
    Repositories::open(&REPOSITORIES.map(config), 1).unwrap()
}

fn flush_lsn(server: &Postgres) -> Lsn {
    server.psql("SELECT pg_current_wal_flush_lsn()").parse().unwrap()
}

async fn start_uploader(
    repository: &OpenRepository,
    server: &Postgres,
    timeline: usize,
) -> WalUploader {
    let source = WalSource {
        wal: server.data.join("pg_wal"),
        segment_bytes: SEGMENT,
        user: OsUser::current().unwrap(),
    };
    let (repositories, cipher, timeline) =
        (repository.repositories.clone(), repository.cipher.clone(), timeline as u32);
    WalUploader::start(repositories, cipher, source, Timeline(timeline), flush_lsn(server))
        .await
        .unwrap()
}

impl ArchivedCluster {
    async fn start() -> Self {
        let root = quorate_testkit::scratch::dir();
        fs::set_permissions(root.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        let data = create_server_dir(root.path().join("data"));
        create_server_dir(root.path().join("archive"));
        let options = ["-U", "postgres", "-A", "trust", "--no-sync", "-k", "--wal-segsize=1"];
        run("initdb", &[&["-D", path_str(&data)], &options[..]].concat());
        let settings = "wal_keep_size = 128MB\nautovacuum = off\n";
        fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
        let server = Postgres::start(data, Arc::new(root));
        // Without the templates a backup has a third of the files.
        server.psql("UPDATE pg_database SET datistemplate = false; CREATE TABLE t (id int)");
        server.psql("DROP DATABASE template0");
        server.psql("DROP DATABASE template1");

        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        for name in REPOSITORIES {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let repository =
            repositories::open_repository(&outage::member(&server), &open_repositories(dir.path()))
                .await
                .unwrap();
        let system = server.psql("SELECT system_identifier FROM pg_control_system()");
        Self {
            uploader: start_uploader(&repository, &server, 1).await,
            printed_key: repository.keys.export(&repository.repositories).await.unwrap(),
            prefix: format!("main/{system}"),
            servers: vec![server],
            dir,
            repository,
        }
    }

    fn primary(&self) -> &Postgres {
        self.servers.last().unwrap()
    }

    async fn upload_wal(&mut self) -> Lsn {
        let end = flush_lsn(self.primary());
        while self.uploader.archived_lsn() < end {
            self.uploader.upload_next(end).await.unwrap();
        }
        end
    }

    async fn commit(&mut self) -> CommitPoint {
        self.primary().psql("INSERT INTO t SELECT generate_series(1, 200)");
        let time =
            self.primary().psql("SELECT (extract(epoch FROM clock_timestamp()) * 1e6)::int8");
        // Upload times are in milliseconds, and must not round to before this point.
        tokio::time::sleep(Duration::from_millis(2)).await;
        CommitPoint { time: WallMicros(time.parse().unwrap()), lsn: self.upload_wal().await }
    }

    async fn back_up(&mut self) -> BackupSummary {
        let (server, OpenRepository { repositories: sites, cipher, .. }) =
            (self.primary(), &self.repository);
        let summary = base::take_backup(
            &backup_job(server),
            server.client().await,
            sites,
            cipher,
            &Arc::default(),
        )
        .await;
        self.upload_wal().await;
        summary.unwrap()
    }

    /// Recovers to a time on the first timeline, as `restore --in-place` does.
    async fn restore_in_place(&mut self, from: &BackupSummary, to: CommitPoint) {
        let (old, timeline) = (self.primary(), self.servers.len() + 1);
        wait_for_archiver(old);
        let mut job = restore_job(old, from, old.root.path().join(format!("timeline{timeline}")));
        job.recovery.as_mut().unwrap().target = RecoveryTarget::time(to.time);
        restore::restore(
            &job,
            &self.repository.repositories,
            &self.repository.cipher,
            &Arc::default(),
        )
        .await
        .unwrap();
        let server = Postgres::start(job.data, Arc::clone(&old.root));
        let started = std::time::Instant::now();
        while server.psql("SELECT pg_is_in_recovery()") != "f" {
            assert!(started.elapsed() < WAIT_TIMEOUT, "the restored server is still in recovery");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.uploader = start_uploader(&self.repository, &server, timeline).await;
        self.servers.push(server);
    }

    /// Opens the repositories as a host without a node does.
    async fn open(&self) -> Result<OpenRepository, Error> {
        let repositories = open_repositories(self.dir.path()).with_prefix(&self.prefix);
        OpenRepository::read(&repositories, Some(&self.printed_key), &[]).await
    }

    fn path(&self, repository: usize, object: &str) -> PathBuf {
        self.dir.path().join(REPOSITORIES[repository]).join(&self.prefix).join(object)
    }

    /// Runs a test restore as far as it goes without PostgreSQL, and records it.
    async fn test_restore(
        &self,
        repository: &OpenRepository,
    ) -> Option<test_restore::TestRestoreSource> {
        let backups = base::BackupList::read(&repository.repositories, &repository.cipher)
            .await
            .unwrap()
            .readable;
        let (started, wal_range) = (now(), repository.latest_wal_range().await.unwrap()?);
        let backup =
            restore::select_backup(&backups, &wal_range, &RecoveryTarget::Latest).ok()?.backup;
        let (options, progress) = (options(repository), Progress::default());
        let source = test_restore::TestRestoreSource::check(
            repository,
            (backup, &wal_range),
            RepositorySelection::All,
            options,
            &progress,
        );
        let source = source.await.unwrap();
        let record = TestRestoreRecord {
            backup: backup.id.clone(),
            member: "a".to_owned(),
            began: started,
            ended: now(),
            until: (wal_range.timeline(), wal_range.to),
            checked: Vec::new(),
            damage: source.damage.clone(),
            repositories: repository.repositories.names(),
            verified_repositories: source.complete.clone(),
            skipped: None,
        };
        record.create(&repository.repositories, &repository.cipher).await.unwrap();
        Some(source)
    }

    /// Requests the WAL as a recovery does, compares it with the servers' own, and returns its end.
    async fn replay(
        &self,
        repository: &OpenRepository,
        plan: &RestorePlan,
        stop: &DamageStop,
    ) -> Lsn {
        let spool = tempfile::tempdir_in(self.dir.path()).unwrap();
        let (repositories, cipher, timeline) =
            (repository.repositories.clone(), repository.cipher.clone(), plan.wal_range.timeline());
        let wal =
            WalFetcher::new(repositories, cipher, timeline, SEGMENT, spool.path().to_owned()).await;
        let mut wal = wal.unwrap().cut_at(plan.wal_range.gap_lsn()).stop_at_damage(stop);
        let reference = |tli: Timeline, name: &str| {
            fs::read(self.servers[tli.0 as usize - 1].data.join("pg_wal").join(name)).unwrap()
        };
        if timeline > Timeline(1) {
            let name = format!("{:08X}.history", timeline.0);
            let fetched = fs::read(wal.get(&name).await.unwrap().unwrap()).unwrap();
            let fields = |file: &[u8]| {
                str::from_utf8(file).unwrap().split_whitespace().take(2).collect::<String>()
            };
            assert_eq!(fields(&fetched), fields(&reference(timeline, &name)));
        }
        let mut number = plan.backup.start.0 / SEGMENT;
        loop {
            let (segment, start) =
                (Segment { timeline: wal.timeline_of(number), number }, number * SEGMENT);
            let name = segment.file_name(SEGMENT);
            let Some(path) = wal.get(&name).await.unwrap() else { return Lsn(start) };
            let end = stop.get().map_or(plan.wal_range.to, |damage| damage.at);
            let length = (end.0 - start).min(SEGMENT) as usize;
            let fetched = fs::read(path).unwrap();
            assert!(
                fetched[..length] == reference(segment.timeline, &name)[..length],
                "segment {name} differs from the original WAL"
            );
            if end.0 <= start + SEGMENT {
                assert!(
                    fetched[length..] == vec![0; SEGMENT as usize - length],
                    "segment {name} has data past the end of the restored WAL"
                );
                return end;
            }
            number += 1;
        }
    }

    /// Restores the files of a backup, and returns their content.
    async fn restore_files(
        &self,
        repository: &OpenRepository,
        backup: &str,
    ) -> Result<Files, restore::Error> {
        let dir = tempfile::tempdir_in(self.dir.path()).unwrap();
        let (data, backup) = (dir.path().join("data"), backup.to_owned());
        let job =
            restore::RestoreJob { data, backup, threads: 1, ..restore::RestoreJob::default() };
        restore::restore(&job, &repository.repositories, &repository.cipher, &Arc::default())
            .await?;
        Ok(read_tree(&job.data))
    }
}

fn options(repository: &OpenRepository) -> Options {
    Options {
        upload_delay: Duration::ZERO,
        ..Options::all(&repository.repositories, WAIT_TIMEOUT * 60)
    }
}

type Files = BTreeMap<String, Vec<u8>>;

fn read_tree(root: &Path) -> Files {
    let (mut files, mut directories) = (Files::new(), vec![root.to_owned()]);
    while let Some(dir) = directories.pop() {
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
            } else {
                let name = path_str(path.strip_prefix(root).unwrap()).to_owned();
                files.insert(name, fs::read(&path).unwrap());
            }
        }
    }
    files
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Corruption {
    Flip(usize),
    Truncate(usize),
    Remove,
}

impl Corruption {
    fn random(random: &mut StdRng, length: usize) -> Self {
        // The first and last bytes hold lengths and key numbers.
        let at = match random.random_range(0..4) {
            0 => random.random_range(0..length.min(8)),
            1 => length - 1 - random.random_range(0..length.min(8)),
            _ => random.random_range(0..length),
        };
        [Self::Flip(at), Self::Truncate(at), Self::Truncate(0), Self::Remove]
            [random.random_range(0..4)]
    }

    fn apply(self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        match self {
            Self::Flip(at) => content[at] ^= 1,
            Self::Truncate(at) => content.truncate(at),
            Self::Remove => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, content).unwrap();
    }
}

/// A recovery target to test, and the LSN that it needs.
struct RestoreCase {
    target: RecoveryTarget,
    backup: Option<String>,
    required_lsn: Lsn,
}

/// The cluster with its undamaged state.
struct Fixture {
    cluster: ArchivedCluster,
    goals: Vec<RestoreCase>,
    objects: [Files; 2],
    /// The objects that retention has marked for removal.
    expired: BTreeSet<String>,
    /// The files of each backup, the objects that it needs, and the start of its first segment.
    backups: BTreeMap<String, (Files, Vec<String>, Lsn)>,
}

impl Fixture {
    async fn build() -> Self {
        let mut cluster = ArchivedCluster::start().await;
        let first = cluster.back_up().await;
        let (early, next) = (cluster.commit().await, cluster.commit().await);
        let fork = cluster.commit().await;
        cluster.commit().await;
        cluster.restore_in_place(&first, fork).await;
        let after_fork = cluster.commit().await;
        cluster.commit().await;
        let second = cluster.back_up().await;
        let (late, last) = (cluster.commit().await, cluster.commit().await);

        let OpenRepository { repositories: sites, cipher, .. } = &cluster.repository;
        let rules = retention::RetentionRules { window_ms: u64::MAX / 2, ..Default::default() };
        let expired = retention::expire_backups(sites, cipher, &rules, now())
            .await
            .unwrap()
            .marks
            .into_keys()
            .collect();
        retention::manual::keep(sites, cipher, &first.id).await.unwrap();
        let source = cluster.test_restore(&cluster.repository).await.unwrap();
        assert!(source.report.is_healthy() && source.complete.len() == 2, "{source:?}");
        let mut backups = BTreeMap::new();
        for BackupSummary { id, start, .. } in [&first, &second] {
            let needs = base::required_objects(sites, cipher, id).await.unwrap().unwrap();
            let files = cluster.restore_files(&cluster.repository, id).await.unwrap();
            backups.insert(id.clone(), (files, needs, Lsn(start.0 - start.0 % SEGMENT)));
        }
        let goal = |target, needs: CommitPoint| RestoreCase {
            target,
            backup: None,
            required_lsn: needs.lsn,
        };
        let goals = vec![
            goal(RecoveryTarget::Latest, last),
            RestoreCase { backup: Some(first.id), ..goal(RecoveryTarget::Latest, last) },
            // PostgreSQL stops at the first commit after a time.
            goal(RecoveryTarget::time(early.time), next),
            goal(RecoveryTarget::Lsn(next.lsn), next),
            goal(RecoveryTarget::Lsn(after_fork.lsn), after_fork),
            goal(RecoveryTarget::Lsn(late.lsn), late),
        ];
        let objects = [0, 1].map(|repository| read_tree(&cluster.path(repository, "")));
        Self { cluster, goals, objects, expired, backups }
    }

    fn reset(&self) {
        for (repository, objects) in self.objects.iter().enumerate() {
            let found = read_tree(&self.cluster.path(repository, ""));
            for name in found.keys().filter(|name| !objects.contains_key(*name)) {
                fs::remove_file(self.cluster.path(repository, name)).unwrap();
            }
            for (name, content) in objects.iter().filter(|(name, is)| found.get(*name) != Some(is))
            {
                fs::write(self.cluster.path(repository, name), content).unwrap();
            }
        }
    }

    /// Returns whether the goal was reached in full. Panics on a wrong or silently short restore.
    async fn restore(
        &self,
        repository: &OpenRepository,
        goal: &RestoreCase,
        object: &str,
        done: &mut BTreeSet<String>,
    ) -> bool {
        let refused = |message: String| {
            let names_range = [
                "remaining recovery window is from",
                "Nothing can be restored",
                "cannot be reached: the recovery window is from",
                "--backup",
                "--timeline",
            ];
            let has_nothing = ["no base backup has all the WAL", "does not exist or is unreadable"];
            assert!(
                names_range.iter().chain(&has_nothing).any(|words| message.contains(words)),
                "{message}"
            );
            false
        };
        let is_lsn = matches!(goal.target, RecoveryTarget::Lsn(_));
        let catalog = match repository.catalog(is_lsn.then_some(Timeline(2))).await.unwrap() {
            catalog if catalog.target_timeline().is_some() => catalog,
            _ => repository.catalog(None).await.unwrap(),
        };
        let plan = match catalog.plan(&goal.target, goal.backup.as_deref()) {
            Ok(plan) => plan,
            Err(refusal) => return refused(refusal.to_string()),
        };
        let (id, reads_object) =
            (&plan.backup.id, object.starts_with("pack/") || object.starts_with("backup/"));
        if reads_object && !done.contains(id) {
            match self.cluster.restore_files(repository, id).await {
                Ok(files) => assert!(
                    files == self.backups[id].0,
                    "the files restored from backup {id} differ"
                ),
                Err(restore::Error::Repository(Error::Damaged { name, .. })) => {
                    return refused(
                        catalog
                            .hint_for_damaged_object(repository, &goal.target, &plan, &name)
                            .await,
                    );
                }
                Err(error) => panic!("{error}"),
            }
            done.insert(id.clone());
        }
        let stop = DamageStop::default();
        let end = self.cluster.replay(repository, &plan, &stop).await;
        if end >= goal.required_lsn
            && (plan.wal_range.timeline() == Timeline(2) || goal.target != RecoveryTarget::Latest)
        {
            return true;
        }
        match stop.get() {
            Some(damage) if goal.target == RecoveryTarget::Latest && end >= plan.backup.stop => {
                assert!(damage.warning().contains("LOSES ALL TRANSACTIONS COMMITTED"));
            }
            Some(damage) => {
                refused(
                    catalog.explain_wal_damage(repository, &goal.target, &damage, SEGMENT).await,
                );
            }
            None if goal.target == RecoveryTarget::Latest => {
                assert!(
                    plan.incomplete
                        && plan.notes.concat().contains("LOSES ALL TRANSACTIONS COMMITTED"),
                    "{plan:?}"
                );
            }
            // PostgreSQL fails where the WAL is cut off, and the caller reports the gap.
            None => assert!(plan.wal_range.ends_at_gap, "{plan:?}"),
        }
        false
    }

    /// Checks whether the restore to `goal` requires `object`.
    fn requires_object(&self, goal: &RestoreCase, object: &str) -> bool {
        let mut backups = self.backups.values();
        let is_late = goal.backup.is_none() && goal.required_lsn >= self.goals[5].required_lsn;
        let (_, needed, start) =
            if is_late { backups.next_back() } else { backups.next() }.unwrap();
        let is_before = |chunk: WalChunk| {
            // The first timeline's own copy of the segment of the fork is never needed.
            chunk.to > *start
                && chunk.from < goal.required_lsn
                && (chunk.timeline == Timeline(2) || chunk.from.0 < self.fork_segment())
                && (chunk.timeline == Timeline(1) || goal.required_lsn > self.goals[3].required_lsn)
        };
        needed.iter().any(|name| name == object) || WalChunk::parse(object).is_some_and(is_before)
    }

    fn fork_segment(&self) -> u64 {
        let chunks = self.objects[0].keys().filter_map(|name| WalChunk::parse(name));
        chunks
            .filter(|chunk| chunk.timeline == Timeline(2))
            .map(|chunk| chunk.from.0)
            .min()
            .unwrap()
    }

    async fn run_case(&self, object: &str, corruption: Corruption, repositories: &[usize]) {
        self.reset();
        repositories.iter().for_each(|index| corruption.apply(&self.cluster.path(*index, object)));
        let (repository, is_single) = (self.cluster.open().await.unwrap(), repositories.len() == 1);
        let (mut done, mut is_all_reached) = (BTreeSet::new(), true);
        for goal in &self.goals {
            let is_reached = self.restore(&repository, goal, object, &mut done).await;
            assert!(
                is_reached || !is_single && self.requires_object(goal, object),
                "the recovery target {:?} cannot be reached",
                goal.target
            );
            is_all_reached &= is_reached;
        }
        if object == "id" {
            let report = check::check(&repository, &options(&repository), &Progress::default())
                .await
                .unwrap();
            let is_named = |index: &usize| report.repositories[*index].findings[0].object == "id";
            assert!(!report.is_healthy() && repositories.iter().all(is_named), "{report:?}");
        }
        // Members and the operator repair keys and identities. Expired objects are not repaired.
        if object == "id" || object.starts_with("key/") || self.expired.contains(object) {
            return;
        }
        let source = self.cluster.test_restore(&repository).await;
        let mut status = BackupCoverage::default();
        Verification::read(&repository.repositories, &repository.cipher)
            .await
            .unwrap()
            .describe(&mut status);
        if is_single {
            let report = source.unwrap().report;
            assert!(report.is_healthy() && status.verified.is_some(), "{report:?}");
            let repaired: Vec<_> = report.repositories.iter().map(|one| one.repaired).collect();
            assert_eq!(repaired, [0, 1].map(|index| u64::from(index == repositories[0])));
            let is_replaced = object.starts_with("trial/check-");
            let content = || fs::read(self.cluster.path(repositories[0], object)).unwrap();
            assert!(
                is_replaced || content() == self.objects[0][object],
                "the damaged object was not repaired"
            );
        } else if object.starts_with("timeline/") {
            assert!(source.unwrap().report.is_healthy(), "the history is rebuilt from the WAL");
        } else if !is_all_reached {
            // A removed manifest is indistinguishable from an expired backup.
            let is_expired = corruption == Corruption::Remove && object.starts_with("backup/");
            let report = match source {
                Some(source) => source.report,
                None => check::check(&repository, &options(&repository), &Progress::default())
                    .await
                    .unwrap(),
            };
            Verification::read(&repository.repositories, &repository.cipher)
                .await
                .unwrap()
                .describe(&mut status);
            assert!(is_expired || !report.is_healthy() && status.verified.is_none(), "{report:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_to_any_object_is_survived_or_refused() {
    let mut fixture = Fixture::build().await;
    let rounds = std::env::var("SEEDS").map_or(1, |n| n.parse().expect("SEEDS is a number"));
    let mut failed = Vec::new();
    for seed in 0..rounds {
        let mut random = StdRng::seed_from_u64(seed);
        for (object, content) in &fixture.objects[0] {
            for repositories in [&[random.random_range(0..2)][..], &[0, 1]] {
                let length = content.len().min(fixture.objects[1][object].len());
                let corruption = Corruption::random(&mut random, length);
                let case = AssertUnwindSafe(fixture.run_case(object, corruption, repositories));
                if case.catch_unwind().await.is_err() {
                    failed
                        .push(format!("seed {seed}: {object}: {corruption:?} in {repositories:?}"));
                }
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");

    eprintln!("-- copies of a pack that are damaged in different places are merged");
    let packs = fixture.objects[0].iter().filter(|(name, _)| name.starts_with("pack/"));
    let (pack, content) = packs.max_by_key(|(_, content)| content.len()).unwrap();
    let (pack, content) = (pack.clone(), content.clone());
    let paths = [0, 1].map(|index| fixture.cluster.path(index, &pack));
    let repository = fixture.cluster.open().await.unwrap();
    let check = async |repair| {
        let options = Options { repair, ..options(&repository) };
        check::check(&repository, &options, &Progress::default()).await.unwrap()
    };
    fixture.reset();
    Corruption::Flip(20).apply(&paths[0]);
    Corruption::Truncate(content.len() / 2).apply(&paths[1]);
    let found = check(false).await;
    assert!(!found.is_healthy() && found.lost.is_empty(), "{found:?}");
    assert!(
        fs::read(&paths[0]).unwrap() != content,
        "the damaged pack was rewritten without a repair"
    );
    assert!(check(true).await.is_healthy());
    assert!(paths.iter().all(|path| fs::read(path).unwrap() == content));

    eprintln!("-- a new backup does not refer to a pack that is damaged everywhere");
    paths.iter().for_each(|path| Corruption::Flip(20).apply(path));
    assert_eq!(check(true).await.lost, [pack.clone()].into());
    let new = fixture.cluster.back_up().await;
    let needs = base::required_objects(&repository.repositories, &repository.cipher, &new.id)
        .await
        .unwrap()
        .unwrap();
    assert!(!needs.contains(&pack));
    fixture.cluster.restore_files(&repository, &new.id).await.unwrap();

    eprintln!("-- nor after the only backup that needed it was expired");
    // Its packs remain, and look like those of an interrupted backup.
    fixture.cluster.commit().await;
    let expired = fixture.cluster.back_up().await;
    let stored = repository.repositories.list("pack", "").await.unwrap();
    let mut damaged: BTreeSet<_> = stored.into_iter().map(|object| object.name).collect();
    damaged.retain(|name| name.starts_with(&format!("pack/{}-", expired.id)));
    for name in &damaged {
        for index in [0, 1] {
            Corruption::Flip(20).apply(&fixture.cluster.path(index, name));
        }
    }
    assert!(check(true).await.broken_backups.contains(&expired.id));
    retention::manual::expire(&repository, &expired.id).await.unwrap();
    for _ in 0..2 {
        assert!(check(true).await.lost.is_disjoint(&damaged), "no backup needs these packs");
    }
    let next = fixture.cluster.back_up().await;
    let needs = base::required_objects(&repository.repositories, &repository.cipher, &next.id);
    let needs = needs.await.unwrap().unwrap();
    assert!(!needs.iter().any(|name| damaged.contains(name)), "{needs:?}");
    fixture.cluster.restore_files(&repository, &next.id).await.unwrap();
    assert_eq!(check(true).await.unusable_packs, damaged);
    repository.repositories.remove(&Vec::from_iter(damaged)).await.unwrap();
    assert_eq!(check(true).await.unusable_packs, BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_on_an_abandoned_timeline_is_refused_with_that_timeline() {
    let mut cluster = ArchivedCluster::start().await;
    let first = cluster.back_up().await;
    let (oldest, kept) = (cluster.commit().await, cluster.commit().await);
    let on_first = cluster.commit().await;
    cluster.commit().await;
    cluster.restore_in_place(&first, kept).await;
    let on_second = cluster.commit().await;
    cluster.commit().await;
    cluster.restore_in_place(&first, oldest).await;
    let on_third = cluster.commit().await;
    let later = cluster.back_up().await;
    cluster.commit().await;

    let catalog = async |timeline: Option<u32>| {
        cluster.repository.catalog(timeline.map(Timeline)).await.unwrap()
    };
    let (newest, of_first, of_second) =
        (catalog(None).await, catalog(Some(1)).await, catalog(Some(2)).await);
    let outcome = |catalog: &Catalog, target: RecoveryTarget| match catalog.plan(&target, None) {
        Ok(plan) => format!("follows {}", plan.wal_range.timeline()),
        Err(refusal) => refusal.to_string(),
    };
    let time = |point: CommitPoint| RecoveryTarget::time(point.time);
    let cases = [
        (&newest, time(oldest), "follows 3"),
        (&newest, time(kept), "add --timeline 1,"),
        (&newest, time(on_first), "add --timeline 1,"),
        (&newest, time(on_second), "add --timeline 2,"),
        (&newest, time(on_third), "follows 3"),
        (&newest, RecoveryTarget::Lsn(oldest.lsn), "follows 3"),
        (&newest, RecoveryTarget::Lsn(kept.lsn), "add --timeline 1 or --timeline 3"),
        (&of_second, time(kept), "follows 2"),
        (&of_second, time(on_first), "add --timeline 1,"),
        (&of_second, time(on_second), "follows 2"),
        (&of_first, time(on_first), "follows 1"),
        (&of_first, time(on_third), "add --timeline 3,"),
    ];
    for (catalog, target, expected) in cases {
        let found = outcome(catalog, target.clone());
        assert!(found.contains(expected), "{target:?}: {found}, expected {expected}");
    }
    assert_eq!([1, 2, 3].map(|n| newest.is_abandoned(Timeline(n))), [true, true, false]);
    let ranges: Vec<_> = newest.ranges().iter().map(|range| range.window.times).collect();
    let [(after, _), (_, before)] = ranges[..] else { panic!("{ranges:?}") };
    assert!(oldest.time.millis() <= before && before < kept.time, "{ranges:?}");
    assert!(on_second.time < after && after <= on_third.time, "{ranges:?}");

    eprintln!(
        "-- the timeline is also named if only the later backup leads to the newest timeline"
    );
    let only_later = newest.plan(&time(on_second), Some(&later.id)).unwrap_err().to_string();
    assert!(only_later.contains("add --timeline 2,"), "{only_later}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn routine_test_restore_reads_only_a_sample_of_older_wal() {
    let mut cluster = ArchivedCluster::start().await;
    cluster.back_up().await;
    for _ in 0..150 {
        cluster.primary().psql("INSERT INTO t VALUES (1); SELECT pg_switch_wal()");
        cluster.upload_wal().await;
    }
    let backup = cluster.back_up().await;
    cluster.commit().await;
    let repository = &cluster.repository;
    let all = cluster.test_restore(repository).await.unwrap().report.repositories[0].objects;
    let (range, progress) =
        (repository.latest_wal_range().await.unwrap().unwrap(), Progress::default());
    let routine = async || {
        let (turn, options) = (RepositorySelection::InTurn, options(repository));
        let source = test_restore::TestRestoreSource::check(
            repository,
            (&backup, &range),
            turn,
            options,
            &progress,
        );
        source.await.unwrap().report.repositories.remove(0)
    };
    let sampled = routine().await;
    assert!(sampled.is_complete() && sampled.objects < all * 3 / 4, "{sampled:?} of {all}");

    eprintln!("-- damage to what the backup needs is found, and the next check reads everything");
    let wal = cluster.dir.path().join(REPOSITORIES[0]).join(&cluster.prefix).join("wal");
    fs::write(wal.join(read_tree(&wal).into_keys().next_back().unwrap()), "damaged").unwrap();
    assert_eq!(routine().await.repaired, 1);
    assert!(routine().await.objects >= all);
}
