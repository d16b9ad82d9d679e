//! Reads all objects of the repositories, a few at a time, and repairs bad copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_types::WallMillis;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::object::{ENCRYPTED_FOLDERS, ValidObject, merge_pack, validate};
use super::{BadCopy, CopyProblem, Options, RepositoryReport, RetainedObjects};
use crate::base::Progress;
use crate::repositories::OpenRepository;
use crate::wal::{self, ChunkRuns, WalChunk, now};
use crate::{Error, Repositories, RepositoryOwner};

/// Name of the object that records which control plane may write to a backup repository. Each
/// repository has its own.
pub(super) const IDENTITY: &str = "id";
/// Objects are read in batches of at most this size and this count, which bounds the memory.
const BATCH_BYTES: u64 = 8 << 20;
const BATCH_OBJECTS: usize = 16;
/// Maximum number of findings listed for one repository. All are counted.
const FINDINGS_MAX: usize = 100;
/// Age below which an object that a repository lacks may still be in the process of being uploaded.
const UPLOAD_GRACE: Duration = Duration::from_secs(120);

pub(super) fn is_recent(at: WallMillis) -> bool {
    Duration::from_millis(now().0.saturating_sub(at.0)) < UPLOAD_GRACE
}

/// The state of one backup repository while its objects are checked.
pub(super) struct RepositoryScan {
    /// Client for the repository being checked, with no fallback to the other repositories.
    pub(super) handle: Repositories,
    pub(super) report: RepositoryReport,
    /// Whether the repository's identity object names this cluster. If not, nothing is written to
    /// the repository: it may be an empty mount point.
    pub(super) is_ours: bool,
    /// The objects that this repository needs and does not have intact.
    pub(super) bad: BTreeSet<String>,
}

/// An object that the repository check has to download and validate.
struct ObjectJob {
    name: String,
    /// Estimated memory needed to read the object, in bytes.
    bytes: u64,
    /// The repositories that must have the object.
    required: Vec<usize>,
    /// Whether a copy of the object may have been deleted since the repositories were listed.
    may_vanish: bool,
}

/// The state in which the check found one repository's copy of an object.
#[derive(Debug)]
enum CopyState {
    Intact(u64),
    Bad(CopyProblem, String),
    Repaired(CopyProblem, String),
    /// The repository did not respond.
    Unknown(Error),
}

/// Result of validating the copies of one object across the backup repositories.
struct ObjectOutcome {
    name: String,
    /// The validated object; `None` if no repository has an intact copy.
    valid: Option<ValidObject>,
    /// The state of the object's copy in each repository that must have it, by repository index.
    copies: Vec<(usize, CopyState)>,
    /// Whether every configured repository was asked for its copy of the object and responded.
    is_certain: bool,
}

/// The sizes of listed objects, and the repositories that list each.
type Listing = BTreeMap<String, (u64, Vec<usize>)>;

pub(super) struct Scan<'a> {
    repo: &'a OpenRepository,
    options: &'a Options,
    retained: &'a RetainedObjects,
    progress: &'a Progress,
    pub(super) repositories: Vec<RepositoryScan>,
    /// The objects that no repository has intact.
    pub(super) lost: BTreeSet<String>,
    /// The objects that no responding repository has intact.
    pub(super) undecided: BTreeSet<String>,
    /// The packs that earlier checks found lost, and that this one has not found intact.
    pub(super) earlier_lost_packs: BTreeSet<String>,
    pub(super) segment_bytes: Option<u64>,
    listed_at: Instant,
}

impl<'a> Scan<'a> {
    pub(super) async fn begin(
        repo: &'a OpenRepository,
        options: &'a Options,
        retained: &'a RetainedObjects,
        earlier_lost_packs: BTreeSet<String>,
        progress: &'a Progress,
    ) -> Result<Self, Error> {
        let names = repo.repositories.names();
        let identities = (0..names.len()).map(|index| repo.repositories.read_copy(index, IDENTITY));
        let identities = join_all(identities).await;
        let mut repositories = Vec::new();
        for (index, (repository, identity)) in names.into_iter().zip(identities).enumerate() {
            let mut one = RepositoryScan {
                handle: repo.repositories.only(index)?,
                report: RepositoryReport { repository, ..RepositoryReport::default() },
                is_ours: false,
                bad: BTreeSet::new(),
            };
            let names_cluster = |text: &Bytes| {
                let owner = serde_json::from_slice::<RepositoryOwner>(text);
                owner.is_ok_and(|owner| repo.repositories.is_prefix_of(&owner))
                    && repo.repositories.is_own_identity(index, text)
            };
            match identity {
                Ok(Some(text)) if names_cluster(&text) => one.is_ours = true,
                Ok(text) => {
                    let problem = text.map_or(CopyProblem::Missing, |_| CopyProblem::Damaged);
                    let reason = "the location may be empty or belong to something else, so writes to it \
                         are suspended. Check its `address` and that it is mounted, or run \
                         `hactl backup accept-repository`";
                    one.record(IDENTITY, CopyState::Bad(problem, reason.to_owned()));
                }
                Err(error) => one.record(IDENTITY, CopyState::Unknown(error)),
            }
            repositories.push(one);
        }
        let (lost, undecided, segment_bytes) = Default::default();
        let listed_at = Instant::now();
        Ok(Self {
            repo,
            options,
            retained,
            progress,
            repositories,
            lost,
            undecided,
            earlier_lost_packs,
            segment_bytes,
            listed_at,
        })
    }

    pub(super) async fn run(&mut self) {
        // Manifests are listed first: everything that they need was uploaded before them.
        let manifests = self.list("backup").await;
        let (mut packs, mut essential) = (BTreeSet::new(), BTreeSet::new());
        let sample = self.options.sample.as_ref();
        let jobs = self.jobs_for_all(manifests);
        self.examine_all(jobs, |outcome| {
            if let Some(ValidObject::Manifest(needed)) = &outcome.valid {
                packs.extend(needed.iter().cloned());
                if sample.is_some_and(|sample| sample.manifest == outcome.name) {
                    essential.extend(needed.iter().cloned());
                }
            }
        })
        .await;
        let sizes = self.list("pack").await;
        if let Some(sample) = sample {
            let others = packs.difference(&essential).filter_map(|name| sizes.get(name));
            let other_bytes = others.map(|(bytes, _)| bytes).sum();
            packs.retain(|name| {
                essential.contains(name)
                    || self.earlier_lost_packs.contains(name)
                    || !sizes.get(name).is_some_and(|(_, listed_by)| self.is_in_all(listed_by))
                    || !sample.skips(name, other_bytes)
            });
        }
        let job = |name: String| {
            // Packs from before an upgrade are not in this listing.
            let bytes = sizes.get(&name).map_or(BATCH_BYTES, |(bytes, _)| *bytes);
            ObjectJob { name, bytes, required: self.selected(), may_vanish: false }
        };
        let jobs = packs.into_iter().map(job).collect();
        drop(sizes);
        self.examine_all(jobs, |_| {}).await;

        let timelines = self.folders(wal::WAL_FOLDER).await;
        for timeline in &timelines {
            let prefix = format!("{}/{timeline}", wal::WAL_FOLDER);
            for folder in self.folders(&prefix).await {
                self.check_wal_folder(&format!("{prefix}/{folder}")).await;
            }
        }
        // A primary uploads its ancestors' WAL, but only its own history, which contains theirs.
        let mut histories = self.list("timeline").await;
        if let Some(newest) = timelines.last().filter(|_| timelines.len() > 1) {
            histories.entry(format!("timeline/{newest}")).or_default();
        }
        let jobs = self.jobs_for_all(histories);
        self.examine_all(jobs, |_| {}).await;
        self.check_key_objects().await;
        for folder in ENCRYPTED_FOLDERS {
            let listing = self.list(folder).await;
            let names: Vec<_> = listing.keys().cloned().collect();
            let jobs = self.jobs_for_all(listing);
            self.examine_all(jobs, |_| {}).await;
            // Only the last version in each directory counts.
            let directory = |name: &str| name.rsplit_once('/').map(|(above, _)| above.to_owned());
            for pair in names.windows(2).filter(|pair| directory(&pair[0]) == directory(&pair[1])) {
                if self.lost.remove(&pair[0]) {
                    for repository in &mut self.repositories {
                        repository.bad.remove(&pair[0]);
                    }
                }
            }
        }
    }

    /// Checks the repositories' copies of the encryption keys that the caller's secrets can
    /// decrypt. Only the key objects that the cluster's members maintain are required in every
    /// repository: any other may have been removed on purpose.
    async fn check_key_objects(&mut self) {
        let (OpenRepository { keys, .. }, mut jobs) = (self.repo, Vec::new());
        let maintained = keys.required_objects();
        for (name, (bytes, listed_by)) in self.list("key").await {
            let mut required = self.selected();
            let may_vanish = !maintained.contains(&name);
            required.retain(|index| !may_vanish || listed_by.contains(index));
            // An empty copy is recognized as damaged only if these keys can tell.
            if keys.is_intact(&name, &[]) == Some(false) {
                jobs.push(ObjectJob { name, bytes, required, may_vanish });
            }
        }
        self.examine_all(jobs, |_| {}).await;
    }

    /// Returns the indexes of the repositories that are selected for the check and have not failed.
    fn selected(&self) -> Vec<usize> {
        self.working().filter(|index| self.options.repositories.contains(index)).collect()
    }

    /// Checks whether all selected repositories list an object.
    fn is_in_all(&self, listed_by: &[usize]) -> bool {
        self.selected().iter().all(|index| listed_by.contains(index))
    }

    fn working(&self) -> impl Iterator<Item = usize> {
        (0..self.repositories.len())
            .filter(|index| self.repositories[*index].report.error.is_none())
    }

    async fn list(&mut self, folder: &str) -> Listing {
        let mut all = Listing::new();
        for index in self.working().collect::<Vec<_>>() {
            let repository = &mut self.repositories[index];
            match repository.handle.list(folder, "").await {
                Ok(objects) => {
                    for object in objects {
                        let (bytes, listed_by) = all.entry(object.name).or_default();
                        *bytes = object.bytes.max(*bytes);
                        listed_by.push(index);
                    }
                }
                Err(error) => repository.record(folder, CopyState::Unknown(error)),
            }
        }
        self.listed_at = Instant::now();
        all.retain(|name, _| self.retained.contains(name));
        all
    }

    async fn folders(&mut self, prefix: &str) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for index in self.working().collect::<Vec<_>>() {
            let repository = &mut self.repositories[index];
            match repository.handle.folders(prefix).await {
                Ok(folders) => all.extend(folders),
                Err(error) => repository.record(prefix, CopyState::Unknown(error)),
            }
        }
        all
    }

    fn jobs_for_all(&self, listing: Listing) -> Vec<ObjectJob> {
        let job = |(name, (bytes, _))| ObjectJob {
            name,
            bytes,
            required: self.selected(),
            may_vanish: false,
        };
        listing.into_iter().map(job).collect()
    }

    /// Checks one folder of archived WAL. WAL objects overlap, and small ones are deleted once a
    /// larger one has replaced them. So a repository needs an object only if its intact ones do not
    /// contain that WAL.
    async fn check_wal_folder(&mut self, folder: &str) {
        // The last entry stands for all repositories together.
        let mut intact = vec![ChunkRuns::default(); self.repositories.len() + 1];
        let (mut seen, selected) = (BTreeSet::new(), self.selected());
        let mut listing;
        loop {
            listing = self.list(folder).await;
            let mut jobs = Vec::new();
            for (name, (_, listed_by)) in &listing {
                let Some(chunk) = WalChunk::parse(name) else { continue };
                let sample = self.options.sample.as_ref();
                if sample.is_some_and(|sample| sample.skips_wal(&chunk))
                    && self.is_in_all(listed_by)
                {
                    for index in selected.iter().copied().chain([self.repositories.len()]) {
                        intact[index].insert(&chunk);
                    }
                    continue;
                }
                let is_new = |index: &usize| {
                    selected.contains(index) && seen.insert((*index, chunk.clone()))
                };
                let required: Vec<_> = listed_by.iter().copied().filter(is_new).collect();
                if !required.is_empty() {
                    let (name, bytes) = (name.clone(), chunk.bytes());
                    jobs.push(ObjectJob { name, bytes, required, may_vanish: true });
                }
            }
            let (mut has_vanished, expected) = (false, jobs.iter().map(|job| job.required.len()));
            let mut expected: std::collections::VecDeque<_> = expected.collect();
            self.examine_all(jobs, |outcome| {
                has_vanished |= expected.pop_front() > Some(outcome.copies.len());
                add_intact(&mut intact, outcome);
            })
            .await;
            if !has_vanished {
                break;
            }
        }
        let mut chunks: Vec<_> = listing.keys().filter_map(|name| WalChunk::parse(name)).collect();
        chunks.sort_by_key(|chunk| std::cmp::Reverse(chunk.bytes()));
        for chunk in &chunks {
            let name = chunk.name();
            let lacks = |index: &usize| {
                !intact[*index].covers(chunk) && !self.repositories[*index].bad.contains(&name)
            };
            let required: Vec<_> = self.selected().into_iter().filter(lacks).collect();
            if !required.is_empty() {
                let job = ObjectJob { name, bytes: chunk.bytes(), required, may_vanish: false };
                self.examine_all(vec![job], |outcome| add_intact(&mut intact, outcome)).await;
            }
        }
        for chunk in &chunks {
            let name = chunk.name();
            let has_no_intact_copy = self.lost.contains(&name) || self.undecided.contains(&name);
            if has_no_intact_copy && intact[self.repositories.len()].covers(chunk) {
                self.lost.remove(&name);
                self.undecided.remove(&name);
                for (repository, intact) in self.repositories.iter_mut().zip(&intact) {
                    if intact.covers(chunk) {
                        repository.bad.remove(&name);
                    }
                }
            }
        }
    }

    /// Validates the given repository objects in order, and records each outcome for the check
    /// report.
    async fn examine_all(&mut self, jobs: Vec<ObjectJob>, mut each: impl FnMut(&ObjectOutcome)) {
        let mut rest = &jobs[..];
        while !rest.is_empty() {
            let mut total = 0;
            let fits = rest.iter().take(BATCH_OBJECTS).take_while(|job| {
                total += job.bytes;
                total <= BATCH_BYTES
            });
            let (batch, later) = rest.split_at(fits.count().max(1));
            rest = later;
            let (started, mut downloaded) = (Instant::now(), 0);
            for outcome in join_all(batch.iter().map(|job| self.examine(job))).await {
                each(&outcome);
                downloaded += self.record(outcome);
            }
            self.progress.add(downloaded);
            if let Some(limit) = self.options.bytes_per_second {
                let due = Duration::from_secs_f64(downloaded as f64 / limit.max(1) as f64);
                sleep_until(started + due).await;
            }
        }
    }

    /// Adds one object's outcome to the check results. Returns the total size of its intact copies.
    fn record(&mut self, ObjectOutcome { name, valid, copies, is_certain }: ObjectOutcome) -> u64 {
        let is_bad = copies.iter().any(|(_, copy)| matches!(copy, CopyState::Bad(..)));
        if valid.is_some() {
            self.earlier_lost_packs.remove(&name);
        }
        let mut is_late = false;
        match valid {
            Some(ValidObject::Wal { uploaded, segment_bytes }) => {
                self.segment_bytes = self.segment_bytes.or(segment_bytes);
                is_late = is_recent(uploaded);
            }
            None if is_bad && is_certain => _ = self.lost.insert(name.clone()),
            None if is_bad => _ = self.undecided.insert(name.clone()),
            _ => {}
        }
        let mut downloaded = 0;
        for (index, copy) in copies {
            let repository = &mut self.repositories[index];
            match copy {
                CopyState::Intact(bytes) => downloaded += bytes,
                CopyState::Repaired(CopyProblem::Missing, _) if is_late => {
                    repository.report.late += 1
                }
                _ => {}
            }
            repository.record(&name, copy);
        }
        downloaded
    }

    /// Downloads and validates one repository's copy of an object. If the copy is damaged, its
    /// bytes are returned too.
    async fn fetch(
        &self,
        index: usize,
        name: &str,
    ) -> (CopyState, Option<Bytes>, Option<ValidObject>) {
        let content = match self.repo.repositories.read_copy(index, name).await {
            Ok(Some(content)) => content,
            Ok(None) => return (CopyState::Bad(CopyProblem::Missing, String::new()), None, None),
            Err(error) => return (CopyState::Unknown(error), None, None),
        };
        loop {
            let key_count = self.repo.keys.count();
            let (repo, name, bytes) = (self.repo.clone(), name.to_owned(), content.clone());
            let (state, valid) = match spawn_blocking(move || validate(&repo, &name, &bytes)).await
            {
                Ok(Ok(valid)) => (CopyState::Intact(content.len() as u64), Some(valid)),
                // The key may have been rotated since the check began.
                Ok(Err(_)) if self.repo.repositories.learn_keys(key_count).await => continue,
                Ok(Err(error)) => (CopyState::Bad(CopyProblem::Damaged, error.to_string()), None),
                Err(error) => {
                    return (CopyState::Unknown(Error::Refused(error.to_string())), None, None);
                }
            };
            return (state, Some(content), valid);
        }
    }

    async fn examine(&self, job: &ObjectJob) -> ObjectOutcome {
        let name = &job.name;
        let (mut copies, mut good, mut damaged) = (Vec::new(), None, Vec::new());
        let (mut responded, mut is_absent) = (0, true);
        let (required, others): (Vec<_>, Vec<_>) =
            self.working().partition(|index| job.required.contains(index));
        for &index in required.iter().chain(&others) {
            let is_required = required.contains(&index);
            let is_needed = |(_, copy): &(_, CopyState)| matches!(copy, CopyState::Bad(..));
            if !is_required && (good.is_some() || !copies.iter().any(is_needed)) {
                break;
            }
            let (mut copy, mut content, mut valid) = self.fetch(index, name).await;
            if is_required && matches!(copy, CopyState::Bad(CopyProblem::Missing, _)) {
                if job.may_vanish {
                    continue;
                }
                // Uploads reach the repositories at slightly different times.
                let settled = self.listed_at + self.options.upload_delay;
                if Instant::now() < settled {
                    sleep_until(settled).await;
                    (copy, content, valid) = self.fetch(index, name).await;
                }
            }
            responded += usize::from(!matches!(copy, CopyState::Unknown(_)));
            is_absent &= matches!(copy, CopyState::Bad(CopyProblem::Missing, _));
            match (content, valid) {
                (Some(content), Some(valid)) => _ = good.get_or_insert((content, valid)),
                (Some(content), None) if name.starts_with("pack/") => damaged.push(content),
                _ => {}
            }
            if is_required {
                copies.push((index, copy));
            }
        }
        let is_certain = responded == self.repositories.len();
        let folder = name.split('/').next().unwrap_or_default();
        // Only packs and histories are known to be needed without being listed. Any other object
        // that all repositories lack was deleted since the listing.
        if is_absent && !["pack", "timeline"].contains(&folder) {
            copies.clear();
        }
        if good.is_none() && copies.iter().any(|(_, copy)| matches!(copy, CopyState::Bad(..))) {
            good = self.rebuild(name, damaged).await.map(|content| (content, ValidObject::Other));
        }
        let mut outcome = ObjectOutcome { name: name.clone(), valid: None, copies, is_certain };
        if self.options.repair {
            match &good {
                Some((content, _)) => self.repair(&mut outcome, content).await,
                None if is_certain
                    && ["trial", "mark"].contains(&folder)
                    && self.repo.keys.require_newest().is_ok() =>
                {
                    self.discard(&mut outcome).await;
                }
                None => {}
            }
        }
        ObjectOutcome { valid: good.map(|(_, valid)| valid), ..outcome }
    }

    /// Reconstructs an object that has no intact copy, if possible: backup data by merging its
    /// damaged copies, or a timeline history from other data in the repositories.
    async fn rebuild(&self, name: &str, damaged: Vec<Bytes>) -> Option<Bytes> {
        match name.split_once('/')? {
            ("pack", id) => {
                let (cipher, id) = (self.repo.cipher.clone(), id.to_owned());
                spawn_blocking(move || merge_pack(&cipher, &id, &damaged)).await.ok()?
            }
            ("timeline", number) => {
                let timeline = quorate_types::Timeline(u32::from_str_radix(number, 16).ok()?);
                let reachable = self.repo.repositories.skip_unreachable();
                let history =
                    wal::usable_ancestry(&reachable, &self.repo.cipher, timeline).await.ok()?;
                history.parent()?;
                Some(wal::signed_history(&self.repo.repositories, &history))
            }
            _ => None,
        }
    }

    async fn repair(&self, outcome: &mut ObjectOutcome, content: &Bytes) {
        for (index, copy) in &mut outcome.copies {
            let CopyState::Bad(problem, detail) = copy else { continue };
            if !self.repositories[*index].is_ours {
                continue;
            }
            *copy = match self.repo.repositories.repair_copy(*index, &outcome.name, content).await {
                Ok(()) => CopyState::Repaired(*problem, std::mem::take(detail)),
                Err(error) => CopyState::Bad(*problem, format!("the repair failed: {error}")),
            };
        }
    }

    /// Removes an unreadable test restore or retention record from the repositories. Test restores
    /// and retention write new ones.
    async fn discard(&self, outcome: &mut ObjectOutcome) {
        let names = std::slice::from_ref(&outcome.name);
        if outcome.copies.is_empty() || self.repo.repositories.remove(names).await.is_err() {
            return;
        }
        for (_, copy) in &mut outcome.copies {
            if let CopyState::Bad(problem, _) = copy {
                *copy =
                    CopyState::Repaired(*problem, "the unreadable record was removed".to_owned());
            }
        }
    }
}

/// Notes which repositories have a WAL object intact.
fn add_intact(intact: &mut [ChunkRuns], outcome: &ObjectOutcome) {
    let (Some(chunk), Some(_)) = (WalChunk::parse(&outcome.name), &outcome.valid) else { return };
    let has_it = |(index, copy): &(usize, CopyState)| {
        matches!(copy, CopyState::Intact(_) | CopyState::Repaired(..)).then_some(*index)
    };
    for index in outcome.copies.iter().filter_map(has_it).chain([intact.len() - 1]) {
        intact[index].insert(&chunk);
    }
}

impl RepositoryScan {
    fn record(&mut self, name: &str, copy: CopyState) {
        let report = &mut self.report;
        let (problem, detail, repaired) = match copy {
            CopyState::Intact(bytes) => {
                (report.objects, report.bytes) = (report.objects + 1, report.bytes + bytes);
                return;
            }
            CopyState::Unknown(error) => {
                report.error.get_or_insert_with(|| error.to_string());
                return;
            }
            CopyState::Bad(problem, detail) => (problem, detail, false),
            CopyState::Repaired(problem, detail) => (problem, detail, true),
        };
        match problem {
            CopyProblem::Damaged => report.damaged += 1,
            CopyProblem::Missing => report.missing += 1,
        }
        match repaired {
            true => report.repaired += 1,
            false => _ = self.bad.insert(name.to_owned()),
        }
        if report.findings.len() < FINDINGS_MAX {
            report.findings.push(BadCopy { object: name.to_owned(), problem, repaired, detail });
        }
    }
}
