//! Seeded simulation of the WAL archive under failovers. It runs the real uploader, fetcher and
//! repositories on real files. Three members write, stream, fork and recycle their WAL as
//! PostgreSQL does. In the end a recovery must get every byte of the last primary's WAL, and no
//! other.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::timeline_history::{self, HistoryEntry, TimelineHistory};
use quorate_postgres::wal::{self, Segment};
use quorate_types::{Lsn, Timeline};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::chunk::WAL_PREFIX;
use super::{FOLDER_BYTES, WalFetcher, WalRange, WalSource, WalUploader, download};
use crate::mutant::{ACTIVE_MUTANT, Mutant};
use crate::{Cipher, Error, Repositories, RepositoryConfig};

const PAGE: u64 = 8192;
const SEGMENT: u64 = 2 * PAGE;
/// Start LSN of the simulated WAL, chosen so that it crosses both a chunk boundary and a folder
/// boundary of the archive.
const BEGIN: u64 = FOLDER_BYTES - 8 * SEGMENT;
const STEPS: usize = 120;

/// Generates the content of a simulated WAL segment of a timeline history, written up to `end`.
fn segment(history: &TimelineHistory, number: u64, end: u64) -> Vec<u8> {
    let start = number * SEGMENT;
    let offset = |lsn: u64| lsn.saturating_sub(start).min(SEGMENT) as usize;
    let mut bytes = vec![0; SEGMENT as usize];
    for entry in history.lineage().0 {
        bytes[offset(entry.start.0)..].fill(entry.epoch.0 as u8);
    }
    for page in [start, start + PAGE] {
        bytes[offset(page) + 8..][..8].copy_from_slice(&page.to_ne_bytes());
    }
    bytes[offset(end)..].fill(0);
    bytes
}

/// Returns the timeline history `history` as it was when the simulated WAL ended at the LSN `end`.
fn history_until(history: &TimelineHistory, end: u64) -> TimelineHistory {
    let timeline = history.timeline_of(Lsn(end - 1));
    let entries = history.entries.iter().filter(|e| e.timeline < timeline).cloned().collect();
    TimelineHistory { timeline, entries }
}

/// The current OS user, cached because every simulation step needs it.
static USER: LazyLock<OsUser> = LazyLock::new(|| OsUser::current().unwrap());

struct SimMember {
    wal: PathBuf,
    history: TimelineHistory,
    end: u64,
    /// Whether the simulated member believes that it is the primary. A deposed primary does until
    /// it follows the new one.
    is_primary: bool,
    /// LSN of the replication slot that retains the simulated member's WAL for archiving.
    slot_lsn: u64,
    /// The archived LSN that the simulated member's backup process has reported to the agent.
    archived: Option<(Timeline, Lsn)>,
    repositories: Repositories,
    uploader: Option<WalUploader>,
    /// Whether the simulated member backfills gaps in the WAL archive. If no member is re-cloned,
    /// primaries must leave no gaps.
    backfills: bool,
}

impl SimMember {
    fn path(&self, timeline: Timeline, number: u64) -> PathBuf {
        self.wal.join(Segment { timeline, number }.file_name(SEGMENT))
    }

    /// Writes the WAL of the member's history up to `end`.
    fn write(&mut self, end: u64) {
        for number in self.end / SEGMENT..end.div_ceil(SEGMENT) {
            let last = end.min((number + 1) * SEGMENT) - 1;
            let path = self.path(self.history.timeline_of(Lsn(last)), number);
            fs::write(path, segment(&self.history, number, end)).unwrap();
        }
        self.end = end;
    }

    /// Switches the simulated member to another timeline history, and rewinds any diverged WAL.
    fn switch_history(&mut self, to: TimelineHistory) {
        let same = |lsn: &u64| self.history.timeline_of(Lsn(*lsn)) == to.timeline_of(Lsn(*lsn));
        let forks = self.history.entries.iter().chain(&to.entries).map(|e| e.end.0);
        self.end = forks.filter(|lsn| !same(lsn)).fold(self.end, u64::min);
        self.slot_lsn = self.slot_lsn.min(self.end);
        if to.timeline > Timeline(1) {
            fs::write(self.wal.join(timeline_history::file_name(to.timeline)), to.render())
                .unwrap();
        }
        (self.history, self.is_primary, self.uploader) = (to, false, None);
    }

    /// Runs one tick of the member's backup process.
    async fn tick(&mut self) -> Result<(), Error> {
        let (timeline, end) = (self.history.timeline, Lsn(self.end));
        let source =
            WalSource { wal: self.wal.clone(), segment_bytes: SEGMENT, user: USER.clone() };
        let (to, own) = ((&self.repositories, &cipher()), Some((timeline, end)));
        if !self.is_primary {
            if let Some(reached) = super::archived_end(to, &source).await?
                && (!self.backfills
                    || super::backfill_wal(to, &source, own, self.archived, reached).await?)
            {
                self.archived = Some(reached);
            }
            return Ok(());
        }
        let uploader = match &mut self.uploader {
            Some(uploader) => uploader,
            none => {
                let started = WalUploader::start(
                    self.repositories.clone(),
                    cipher(),
                    source.clone(),
                    timeline,
                    end,
                )
                .await?;
                if self.backfills {
                    super::backfill_wal(
                        to,
                        &source,
                        own,
                        self.archived,
                        (timeline, started.archived_lsn()),
                    )
                    .await?;
                }
                none.insert(started)
            }
        };
        while uploader.archived_lsn() < end {
            uploader.upload_next(end).await?;
        }
        self.archived = Some((timeline, uploader.archived_lsn()));
        Ok(())
    }

    /// Advances the simulated member's archiving replication slot as the agent does, and removes
    /// the WAL before it as a checkpoint does.
    fn recycle(&mut self, respects_forks: bool) {
        let Some((timeline, mut sent)) = self.archived else { return };
        if respects_forks {
            sent = timeline_history::shared_wal_end(&self.wal, timeline, sent).unwrap();
        }
        self.slot_lsn = self.slot_lsn.max(sent.0.min(self.end - 1));
        self.remove_segments_before(self.slot_lsn);
    }

    /// Removes all segments that end before this LSN.
    fn remove_segments_before(&self, before: u64) {
        for old in wal::segments(&self.wal, SEGMENT).unwrap() {
            if old.number < before / SEGMENT {
                fs::remove_file(self.path(old.timeline, old.number)).unwrap();
            }
        }
    }
}

fn cipher() -> Cipher {
    Cipher::new(&[7; 32])
}

struct World {
    dir: tempfile::TempDir,
    rng: StdRng,
    members: Vec<SimMember>,
    primary: usize,
    histories: BTreeMap<Timeline, TimelineHistory>,
    unreachable: [bool; 2],
    failovers: usize,
    /// Whether the simulation occasionally re-clones its first cluster member.
    reclones: bool,
}

fn repositories(dir: &Path) -> Repositories {
    let config = |n| RepositoryConfig {
        address: format!("{}/site{n}", dir.display()),
        ..RepositoryConfig::default()
    };
    Repositories::open(&[0, 1].map(config), 1).unwrap()
}

impl World {
    fn new(seed: u64) -> Self {
        // Repositories fsync every write, which would dominate the run time on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        for name in ["site0", "site1", "spool", "0", "1", "2"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let reclones = seed % 2 == 1;
        let member = |n: usize| {
            let mut member = SimMember {
                wal: dir.path().join(n.to_string()),
                history: TimelineHistory { timeline: Timeline(1), entries: Vec::new() },
                end: BEGIN,
                is_primary: n == 0,
                slot_lsn: BEGIN,
                archived: None,
                repositories: repositories(dir.path()),
                uploader: None,
                backfills: reclones,
            };
            member.write(BEGIN + 64);
            member
        };
        let (members, rng): (Vec<_>, _) =
            ((0..3).map(member).collect(), StdRng::seed_from_u64(seed));
        let histories = BTreeMap::from([(Timeline(1), members[0].history.clone())]);
        Self {
            dir,
            rng,
            members,
            histories,
            primary: 0,
            unreachable: [false; 2],
            failovers: 0,
            reclones,
        }
    }

    async fn set_unreachable(&mut self, index: usize, unreachable: bool) {
        let [there, gone] =
            ["site", "gone"].map(|name| self.dir.path().join(format!("{name}{index}")));
        match (std::mem::replace(&mut self.unreachable[index], unreachable), unreachable) {
            (false, true) => fs::rename(there, gone).unwrap(),
            (true, false) => fs::rename(gone, there).unwrap(),
            _ => {}
        }
        // Longer than the backoff of a failed repository.
        tokio::time::advance(Duration::from_secs(100)).await;
    }

    /// Picks a random LSN in `from..=to` at which a WAL record could begin.
    fn random_lsn(&mut self, from: u64, to: u64) -> u64 {
        let lsn = self.rng.random_range(from..=to);
        let unit = if self.rng.random_ratio(1, 8) { SEGMENT } else { 64 };
        (lsn - lsn % unit).max(from)
    }

    fn follow(&mut self, n: usize) {
        let (history, end) =
            (self.members[self.primary].history.clone(), self.members[self.primary].end);
        self.members[n].switch_history(history);
        let end = self.random_lsn(self.members[n].end, end);
        self.members[n].write(end);
    }

    /// Promotes the simulated member `n`, whose new timeline forks from the primary's WAL at the
    /// LSN `at`.
    fn promote(&mut self, n: usize, at: u64) {
        let last = &self.members[self.primary].history;
        let timeline = Timeline(last.timeline.0 + self.rng.random_range(1..3));
        let TimelineHistory { timeline: parent, mut entries } = history_until(last, at);
        entries.push(HistoryEntry {
            timeline: parent,
            end: Lsn(at),
            reason: "promoted".to_owned(),
        });
        let member = &mut self.members[n];
        member.switch_history(TimelineHistory { timeline, entries });
        self.histories.insert(timeline, member.history.clone());
        // With `archive_mode`, PostgreSQL renames the parent's last segment.
        if self.rng.random() {
            let _ = fs::remove_file(member.path(parent, at / SEGMENT));
        }
        (member.is_primary, member.end, self.primary) = (true, at, n);
        member.write(at + 64);
        self.failovers += 1;
    }

    async fn step(&mut self, respects_forks: bool) -> Result<(), String> {
        let n = self.rng.random_range(0..3);
        let (end, is_primary) = (self.members[n].end, self.members[n].is_primary);
        match self.rng.random_range(0..22) {
            0..5 if is_primary => {
                let end = self.random_lsn(end, end + 3 * SEGMENT);
                self.members[n].write(end);
            }
            0..7 if n != self.primary => self.follow(n),
            7..11 => match self.members[n].tick().await {
                Err(error) if self.unreachable != [true; 2] => {
                    return Err(format!("a site is there: {error}"));
                }
                _ => {}
            },
            11..15 => self.members[n].recycle(respects_forks),
            15 | 16 if n != self.primary => {
                self.follow(n);
                self.promote(n, self.members[n].end);
            }
            // An in-place restore to some archived LSN.
            15 if self.members[n].tick().await.is_ok() => {
                let at = self.random_lsn((end - 4 * SEGMENT).max(BEGIN + 64), end);
                self.promote(n, at);
            }
            17 => {
                (self.members[n].repositories, self.members[n].uploader) =
                    (repositories(self.dir.path()), None)
            }
            18 | 19 => {
                let (index, unreachable) = (self.rng.random_range(0..2), self.rng.random());
                self.set_unreachable(index, unreachable).await;
            }
            // A clone has no old WAL. The other two members are never re-cloned, so one of them has
            // it.
            20 | 21 if self.reclones && self.primary != 0 => {
                self.follow(0);
                self.members[0].remove_segments_before(self.members[0].end - 1);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the content of every archived WAL chunk, because a recovery may pick either of two
    /// chunks with the same range, depending on their random names.
    async fn check_chunks(&self, repositories: &Repositories) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        for chunk in super::list_chunks(repositories, WAL_PREFIX).await.map_err(text)? {
            let (from, to, history) = (chunk.from.0, chunk.to.0, &self.histories[&chunk.timeline]);
            let whole = (from / SEGMENT..to.div_ceil(SEGMENT)).map(|n| segment(history, n, to));
            let whole = whole.collect::<Vec<_>>().concat();
            let expected = &whole[(from % SEGMENT) as usize..][..chunk.bytes() as usize];
            let got = download::read_chunk(repositories, &cipher(), &chunk).await.map_err(text)?;
            if got.is_none_or(|(_, got)| got != expected) {
                return Err(format!("{} has another log than its timeline", chunk.name()));
            }
        }
        Ok(())
    }

    async fn recover(&mut self) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        for index in 0..2 {
            self.set_unreachable(index, false).await;
        }
        self.members[self.primary].tick().await.map_err(text)?;
        for n in 0..3 {
            if self.reclones && n != self.primary {
                self.follow(n);
                let end = self.members[self.primary].end;
                self.members[n].write(end);
                self.members[n].tick().await.map_err(text)?;
            }
        }
        let SimMember { history, end, .. } = &self.members[self.primary];
        let (reader, spool) = (repositories(self.dir.path()), self.dir.path().join("spool"));
        self.check_chunks(&reader).await?;
        let wal_range =
            WalRange::latest(&reader, &cipher(), history.timeline).await.map_err(text)?;
        if wal_range.as_ref().map(|wal_range| (wal_range.from.0, wal_range.to.0))
            != Some((BEGIN, *end))
        {
            return Err(format!("{wal_range:?} of a log from {} to {}", Lsn(BEGIN), Lsn(*end)));
        }
        let fetcher = WalFetcher::new(reader, cipher(), history.timeline, SEGMENT, spool).await;
        let mut fetcher = fetcher.map_err(text)?;
        // Request segments as PostgreSQL does: from the newest timeline that had begun there, then
        // from older ones.
        for number in BEGIN / SEGMENT..=end.div_ceil(SEGMENT) {
            let mut got = None;
            for entry in history.lineage().0.iter().rev().filter(|e| e.start.0 / SEGMENT <= number)
            {
                let name = Segment { timeline: entry.epoch.timeline(), number }.file_name(SEGMENT);
                if let Some(path) = fetcher.get(&name).await.map_err(text)? {
                    got = fs::read(path).ok();
                    break;
                }
            }
            if got != (number * SEGMENT < *end).then(|| segment(history, number, *end)) {
                return Err(format!("the segment at {} is another one", Lsn(number * SEGMENT)));
            }
        }
        Ok(())
    }
}

/// Runs the WAL archive simulation with one random seed, and returns the number of failovers.
async fn run(seed: u64, respects_forks: bool) -> Result<usize, String> {
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.step(respects_forks).await?;
    }
    world.recover().await.map(|()| world.failovers)
}

#[tokio::test(start_paused = true)]
async fn failovers_leave_no_gap() {
    let seeds = std::env::var("SEEDS").map_or(60, |n| n.parse().expect("SEEDS is a number"));
    let mut failovers = 0;
    for seed in 0..seeds {
        failovers += run(seed, true).await.unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
    eprintln!("{failovers} takeovers");
    assert!(failovers as u64 > 4 * seeds);
}

#[tokio::test(start_paused = true)]
async fn every_mutant_is_detected() {
    use Mutant::*;
    let mutants = [
        AncestorWalNotUploaded,
        HistoryNotUploaded,
        FirstSegmentTruncated,
        PartialSliceSkipped,
        DeposedWalReplayed,
        EndOfParentNeeded,
        AllRepositoriesRequired,
        GapsNotBackfilled,
        BackfilledTooEarly,
    ];
    // The last case disables the agent's rule: only the archived part of the member's own WAL may
    // be removed.
    for mutant in mutants.map(Some).into_iter().chain([None]) {
        ACTIVE_MUTANT.set(mutant);
        let mut seed = 0;
        while run(seed, mutant.is_some()).await.is_ok() {
            seed += 1;
            assert!(seed < 200, "nobody misses {mutant:?}");
        }
        ACTIVE_MUTANT.set(None);
        assert_eq!(run(seed, true).await.err(), None, "seed {seed} fails with every rule");
        eprintln!("{mutant:?}: seed {seed}");
    }
}
