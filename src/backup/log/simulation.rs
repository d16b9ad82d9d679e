//! Seeded simulation of the WAL archive under failovers. It runs the real uploader, fetcher and
//! repositories on real files. Three members write, stream, fork and recycle their WAL as
//! PostgreSQL does. In the end a recovery must get every byte of the last primary's WAL, and no
//! other.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use quorate_postgres::history::{self, Entry, History};
use quorate_postgres::os_user::OsUser;
use quorate_postgres::wal::{self, Segment};
use quorate_types::{Lsn, Timeline};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::piece::LOG;
use super::{FOLDER_BYTES, Gatherer, Reach, Shipper, Source, gather};
use crate::mutant::{LEFT_OUT, Mutant};
use crate::{Error, Place, Seal, Sites};

const PAGE: u64 = 8192;
const SEGMENT: u64 = 2 * PAGE;
/// Start LSN, chosen so that the WAL crosses a slice and a folder boundary.
const BEGIN: u64 = FOLDER_BYTES - 8 * SEGMENT;
const STEPS: usize = 120;

/// The content of a segment of this history, written up to `end`.
fn segment(history: &History, number: u64, end: u64) -> Vec<u8> {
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

/// The prefix of `history` that was current when the WAL ended at `end`.
fn until(history: &History, end: u64) -> History {
    let timeline = history.timeline_of(Lsn(end - 1));
    let entries = history.entries.iter().filter(|e| e.timeline < timeline).cloned().collect();
    History { timeline, entries }
}

/// Looked up once: every step needs it.
static USER: LazyLock<OsUser> = LazyLock::new(|| OsUser::current().unwrap());

struct Member {
    wal: PathBuf,
    history: History,
    end: u64,
    /// Whether the member believes that it is the primary. A deposed one does until it follows.
    leads: bool,
    /// The LSN of its replication slot for the archive.
    kept: u64,
    /// The archived LSN that its backup process has reported to the agent.
    note: Option<(Timeline, Lsn)>,
    sites: Sites,
    shipper: Option<Shipper>,
    /// Whether it backfills gaps. If no member is re-cloned, primaries must leave none.
    fills: bool,
}

impl Member {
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

    /// Switches to another history, and rewinds any diverged WAL.
    fn turn(&mut self, to: History) {
        let same = |lsn: &u64| self.history.timeline_of(Lsn(*lsn)) == to.timeline_of(Lsn(*lsn));
        let forks = self.history.entries.iter().chain(&to.entries).map(|e| e.end.0);
        self.end = forks.filter(|lsn| !same(lsn)).fold(self.end, u64::min);
        self.kept = self.kept.min(self.end);
        if to.timeline > Timeline(1) {
            fs::write(self.wal.join(history::file_name(to.timeline)), to.render()).unwrap();
        }
        (self.history, self.leads, self.shipper) = (to, false, None);
    }

    /// Runs one tick of the member's backup process.
    async fn keep(&mut self) -> Result<(), Error> {
        let (timeline, end) = (self.history.timeline, Lsn(self.end));
        let source = Source { wal: self.wal.clone(), segment_bytes: SEGMENT, user: USER.clone() };
        let (to, own) = ((&self.sites, &seal()), Some((timeline, end)));
        if !self.leads {
            if let Some(reached) = super::reached(&self.sites).await?
                && (!self.fills || super::fill(to, &source, own, self.note, reached).await?)
            {
                self.note = Some(reached);
            }
            return Ok(());
        }
        let shipper = match &mut self.shipper {
            Some(shipper) => shipper,
            none => {
                let begun =
                    Shipper::begin(self.sites.clone(), seal(), source.clone(), timeline, end)
                        .await?;
                if self.fills {
                    super::fill(to, &source, own, self.note, (timeline, begun.until())).await?;
                }
                none.insert(begun)
            }
        };
        while shipper.until() < end {
            shipper.ship(end).await?;
        }
        self.note = Some((timeline, shipper.until()));
        Ok(())
    }

    /// Advances the slot as the agent does, and removes the WAL before it as a checkpoint does.
    fn recycle(&mut self, minds_forks: bool) {
        let Some((timeline, mut sent)) = self.note else { return };
        if minds_forks {
            sent = history::own_part(&self.wal, timeline, sent).unwrap();
        }
        self.kept = self.kept.max(sent.0.min(self.end - 1));
        self.lose(self.kept);
    }

    /// Removes all segments that end before this LSN.
    fn lose(&self, before: u64) {
        for old in wal::segments(&self.wal, SEGMENT).unwrap() {
            if old.number < before / SEGMENT {
                fs::remove_file(self.path(old.timeline, old.number)).unwrap();
            }
        }
    }
}

fn seal() -> Seal {
    Seal::new(&[7; 32])
}

struct World {
    dir: tempfile::TempDir,
    draw: StdRng,
    members: Vec<Member>,
    primary: usize,
    histories: BTreeMap<Timeline, History>,
    away: [bool; 2],
    takeovers: usize,
    /// Whether the first member is occasionally re-cloned.
    copies: bool,
}

fn sites(dir: &Path) -> Sites {
    let place = |n| Place { address: format!("{}/site{n}", dir.display()), ..Place::default() };
    Sites::open(&[0, 1].map(place), 1).unwrap()
}

impl World {
    fn new(seed: u64) -> Self {
        // Repositories fsync every write, which would dominate the run time on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        for name in ["site0", "site1", "spool", "0", "1", "2"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let copies = seed % 2 == 1;
        let member = |n: usize| {
            let mut member = Member {
                wal: dir.path().join(n.to_string()),
                history: History { timeline: Timeline(1), entries: Vec::new() },
                end: BEGIN,
                leads: n == 0,
                kept: BEGIN,
                note: None,
                sites: sites(dir.path()),
                shipper: None,
                fills: copies,
            };
            member.write(BEGIN + 64);
            member
        };
        let (members, draw): (Vec<_>, _) =
            ((0..3).map(member).collect(), StdRng::seed_from_u64(seed));
        let histories = BTreeMap::from([(Timeline(1), members[0].history.clone())]);
        Self { dir, draw, members, histories, primary: 0, away: [false; 2], takeovers: 0, copies }
    }

    async fn set_away(&mut self, site: usize, away: bool) {
        let [there, gone] =
            ["site", "gone"].map(|name| self.dir.path().join(format!("{name}{site}")));
        match (std::mem::replace(&mut self.away[site], away), away) {
            (false, true) => fs::rename(there, gone).unwrap(),
            (true, false) => fs::rename(gone, there).unwrap(),
            _ => {}
        }
        // Longer than the backoff of a failed repository.
        tokio::time::advance(Duration::from_secs(100)).await;
    }

    /// Draws a record boundary in this range.
    fn position(&mut self, from: u64, to: u64) -> u64 {
        let lsn = self.draw.random_range(from..=to);
        let unit = if self.draw.random_ratio(1, 8) { SEGMENT } else { 64 };
        (lsn - lsn % unit).max(from)
    }

    fn follow(&mut self, n: usize) {
        let (history, end) =
            (self.members[self.primary].history.clone(), self.members[self.primary].end);
        self.members[n].turn(history);
        let end = self.position(self.members[n].end, end);
        self.members[n].write(end);
    }

    /// Promotes member `n`, which starts the next timeline at `at` of the primary's WAL.
    fn promote(&mut self, n: usize, at: u64) {
        let last = &self.members[self.primary].history;
        let timeline = Timeline(last.timeline.0 + self.draw.random_range(1..3));
        let History { timeline: parent, mut entries } = until(last, at);
        entries.push(Entry { timeline: parent, end: Lsn(at), reason: "promoted".to_owned() });
        let member = &mut self.members[n];
        member.turn(History { timeline, entries });
        self.histories.insert(timeline, member.history.clone());
        // With `archive_mode`, PostgreSQL renames the parent's last segment.
        if self.draw.random() {
            let _ = fs::remove_file(member.path(parent, at / SEGMENT));
        }
        (member.leads, member.end, self.primary) = (true, at, n);
        member.write(at + 64);
        self.takeovers += 1;
    }

    async fn step(&mut self, minds_forks: bool) -> Result<(), String> {
        let n = self.draw.random_range(0..3);
        let (end, leads) = (self.members[n].end, self.members[n].leads);
        match self.draw.random_range(0..22) {
            0..5 if leads => {
                let end = self.position(end, end + 3 * SEGMENT);
                self.members[n].write(end);
            }
            0..7 if n != self.primary => self.follow(n),
            7..11 => match self.members[n].keep().await {
                Err(error) if self.away != [true; 2] => {
                    return Err(format!("a site is there: {error}"));
                }
                _ => {}
            },
            11..15 => self.members[n].recycle(minds_forks),
            15 | 16 if n != self.primary => {
                self.follow(n);
                self.promote(n, self.members[n].end);
            }
            // An in-place restore to some archived LSN.
            15 if self.members[n].keep().await.is_ok() => {
                let at = self.position((end - 4 * SEGMENT).max(BEGIN + 64), end);
                self.promote(n, at);
            }
            17 => (self.members[n].sites, self.members[n].shipper) = (sites(self.dir.path()), None),
            18 | 19 => {
                let (site, away) = (self.draw.random_range(0..2), self.draw.random());
                self.set_away(site, away).await;
            }
            // A clone has no old WAL. The other two members are never re-cloned, so one of them has
            // it.
            20 | 21 if self.copies && self.primary != 0 => {
                self.follow(0);
                self.members[0].lose(self.members[0].end - 1);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the content of every chunk. Of two chunks with the same range a recovery may take
    /// either, depending on their random names.
    async fn check_pieces(&self, sites: &Sites) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        for piece in super::pieces(sites, LOG).await.map_err(text)? {
            let (from, to, history) = (piece.from.0, piece.to.0, &self.histories[&piece.timeline]);
            let whole = (from / SEGMENT..to.div_ceil(SEGMENT)).map(|n| segment(history, n, to));
            let whole = whole.collect::<Vec<_>>().concat();
            let log = &whole[(from % SEGMENT) as usize..][..piece.bytes() as usize];
            let got = gather::read(sites, &seal(), &piece).await.map_err(text)?;
            if got.is_none_or(|(_, got)| got != log) {
                return Err(format!("{} has another log than its timeline", piece.name()));
            }
        }
        Ok(())
    }

    async fn recover(&mut self) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        for site in 0..2 {
            self.set_away(site, false).await;
        }
        self.members[self.primary].keep().await.map_err(text)?;
        for n in 0..3 {
            if self.copies && n != self.primary {
                self.follow(n);
                let end = self.members[self.primary].end;
                self.members[n].write(end);
                self.members[n].keep().await.map_err(text)?;
            }
        }
        let Member { history, end, .. } = &self.members[self.primary];
        let (sites, spool) = (sites(self.dir.path()), self.dir.path().join("spool"));
        self.check_pieces(&sites).await?;
        let reach = Reach::of(&sites, &seal(), history.timeline).await.map_err(text)?;
        if reach.as_ref().map(|reach| (reach.from.0, reach.to.0)) != Some((BEGIN, *end)) {
            return Err(format!("{reach:?} of a log from {} to {}", Lsn(BEGIN), Lsn(*end)));
        }
        let log = Gatherer::new(sites, seal(), history.timeline, SEGMENT, spool).await;
        let mut log = log.map_err(text)?;
        // Request segments as PostgreSQL does: from the newest timeline that had begun there, then
        // from older ones.
        for number in BEGIN / SEGMENT..=end.div_ceil(SEGMENT) {
            let mut got = None;
            for entry in history.lineage().0.iter().rev().filter(|e| e.start.0 / SEGMENT <= number)
            {
                let name = Segment { timeline: entry.epoch.timeline(), number }.file_name(SEGMENT);
                if let Some(path) = log.get(&name).await.map_err(text)? {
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

/// Runs one seed and returns the number of failovers.
async fn run(seed: u64, minds_forks: bool) -> Result<usize, String> {
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.step(minds_forks).await?;
    }
    world.recover().await.map(|()| world.takeovers)
}

#[tokio::test(start_paused = true)]
async fn no_takeover_leaves_a_hole() {
    let seeds = std::env::var("SEEDS").map_or(60, |n| n.parse().expect("SEEDS is a number"));
    let mut takeovers = 0;
    for seed in 0..seeds {
        takeovers += run(seed, true).await.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    eprintln!("{takeovers} takeovers");
    assert!(takeovers as u64 > 4 * seeds);
}

#[tokio::test(start_paused = true)]
async fn every_rule_is_missed_where_it_is_left_out() {
    use Mutant::*;
    let mutants = [
        AncestorsNotSent,
        HistoryNotSent,
        FirstSegmentCut,
        SliceIsAll,
        NoCut,
        EndOfParentNeeded,
        EverySiteNeeded,
        HolesNotFilled,
        FilledAhead,
    ];
    // The last case disables the agent's rule: only the archived part of the member's own WAL may
    // be removed.
    for mutant in mutants.map(Some).into_iter().chain([None]) {
        LEFT_OUT.set(mutant);
        let mut seed = 0;
        while run(seed, mutant.is_some()).await.is_ok() {
            seed += 1;
            assert!(seed < 200, "nobody misses {mutant:?}");
        }
        LEFT_OUT.set(None);
        assert_eq!(run(seed, true).await.err(), None, "seed {seed} fails with every rule");
        eprintln!("{mutant:?}: seed {seed}");
    }
}
