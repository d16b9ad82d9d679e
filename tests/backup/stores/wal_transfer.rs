//! Tests of concurrent WAL uploads and downloads.

use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Condvar, Mutex};

use quorate_backup::wal::{
    self, SLICE_BYTES, WalChunk, WalFetcher, WalRange, WalSource, WalUploader,
};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::wal::Segment;
use quorate_types::{Lsn, Timeline};

use super::*;

/// Offset of the only byte that is not zero in a test segment. It holds the segment's number.
const MARK: u64 = 100;

fn cipher() -> Cipher {
    Cipher::new(&[7; 32])
}

fn segment_name(number: u64, bytes: u64) -> String {
    Segment { timeline: Timeline(1), number }.file_name(bytes)
}

struct Backlog {
    uploader: WalUploader,
    source: WalSource,
    end: Lsn,
    _wal: tempfile::TempDir,
}

impl Backlog {
    async fn new(repositories: &Repositories, slices: u64) -> Self {
        let (wal, end) = (tempfile::tempdir().unwrap(), Lsn(slices * SLICE_BYTES));
        for number in 0..slices {
            let file =
                std::fs::File::create(wal.path().join(segment_name(number, SLICE_BYTES))).unwrap();
            file.set_len(SLICE_BYTES).unwrap();
            file.write_all_at(&[number as u8], MARK).unwrap();
        }
        let source = WalSource {
            wal: wal.path().to_owned(),
            user: OsUser::current().unwrap(),
            segment_bytes: SLICE_BYTES,
        };
        let uploader =
            WalUploader::start(repositories.clone(), cipher(), source.clone(), Timeline(1), end);
        Self { uploader: uploader.await.unwrap(), source, end, _wal: wal }
    }

    /// Returns where a restarted primary continues, which must be where a standby's release ends.
    async fn archive_end(&self, repositories: Repositories) -> Lsn {
        let released = wal::archived_end((&repositories, &cipher()), &self.source).await.unwrap();
        let restarted =
            WalUploader::start(repositories, cipher(), self.source.clone(), Timeline(1), self.end);
        let resumed = restarted.await.unwrap().archived_lsn();
        assert_eq!(released, Some((Timeline(1), resumed)));
        resumed
    }

    async fn upload(&mut self) -> Result<(), Error> {
        while self.uploader.archived_lsn() < self.end {
            self.uploader.upload_next(self.end).await?;
        }
        Ok(())
    }
}

/// Checks that a store accepts requests whose last byte is held back.
pub async fn assert_backlog_is_sent_once(config: RepositoryConfig) {
    let repositories = open(&[config], 1).with_prefix("backlog");
    Backlog::new(&repositories, 3).await.upload().await.unwrap();
    assert_eq!(repositories.requests()[0].1.put, 3);
}

/// Serves `store` on a port where transfers of WAL wait until `count` of them are running. Each
/// request gets its own connection.
fn requiring_concurrency(store: &MockStore, count: usize) -> Repositories {
    store.state().rewrite =
        Some(Box::new(|_, response| response.headers += "Connection: close\r\n"));
    let (served, started) = (store.clone(), Arc::new((Mutex::new(0), Condvar::new())));
    let address = network::listen(move |connection| {
        let mut head = [0; 16];
        if connection.peek(&mut head).is_ok() && head.ends_with(b" /bucket/wal/") {
            let mut total = started.0.lock().unwrap();
            *total += 1;
            started.1.notify_all();
            drop(started.1.wait_while(total, |total| *total < count));
        }
        served.serve(connection);
    });
    open(
        &[RepositoryConfig {
            endpoint: Some(format!("http://{address}")),
            ..s3(store, "s3://bucket")
        }],
        1,
    )
}

fn stored_slices(store: &MockStore) -> Vec<u64> {
    let slice =
        |name: &String| WalChunk::parse(&name["/bucket/".len()..]).unwrap().from.0 / SLICE_BYTES;
    store.state().objects.keys().map(slice).collect()
}

/// Makes the store refuse the upload of one slice.
fn refuse_slice(store: &MockStore, slice: u64) {
    let name = format!("/{:016X}-", slice * SLICE_BYTES);
    store.intercept(move |request| {
        request.path.contains(&name).then(|| error_response(503, "SlowDown", ""))
    });
}

/// Fetches the first `count` segments of a size, and checks the mark of each slice in them.
async fn fetch(repositories: Repositories, bytes: u64, count: u64) {
    let spool = tempfile::tempdir().unwrap();
    let fetcher =
        WalFetcher::new(repositories, cipher(), Timeline(1), bytes, spool.path().to_owned());
    let mut fetcher = fetcher.await.unwrap().cut_at(Some(Lsn(count * bytes)));
    for number in 0..count {
        let path = fetcher.get(&segment_name(number, bytes)).await.unwrap().unwrap();
        let (file, mut mark) = (std::fs::File::open(&path).unwrap(), [0xFF]);
        for slice in (0..8).filter(|slice| slice * SLICE_BYTES / bytes == number) {
            file.read_exact_at(&mut mark, slice * SLICE_BYTES % bytes + MARK).unwrap();
            assert_eq!(mark, [slice as u8]);
        }
        std::fs::remove_file(path).unwrap();
    }
}

#[tokio::test]
async fn eight_transfers_run_together_and_a_failed_one_leaves_no_gap() {
    let store = MockStore::start(SECRET);
    let mut backlog = Backlog::new(&requiring_concurrency(&store, 8), 8).await;
    refuse_slice(&store, 5);
    assert_contains(&backlog.upload().await.unwrap_err().to_string(), "SlowDown");
    assert_eq!(backlog.uploader.archived_lsn(), Lsn(5 * SLICE_BYTES));
    assert_eq!(stored_slices(&store), [0, 1, 2, 3, 4]);
    assert_eq!(store.count("PUT /bucket/wal/00000001/000000000/0000000004000000"), 1);

    // A store may keep the beginning of an aborted request.
    let refused = store
        .state()
        .requests
        .iter()
        .rfind(|request| request.contains("/0000000005000000-"))
        .cloned();
    store.state().objects.insert(refused.unwrap().replace("PUT ", ""), vec![1; 40]);
    store.state().intercept = None;
    backlog.upload().await.unwrap();
    assert_eq!(stored_slices(&store), [0, 1, 2, 3, 4, 5, 6, 7]);

    // Whatever the segment size, chunks are downloaded together, and each only once.
    for (bytes, slices) in [(SLICE_BYTES, 8), (SLICE_BYTES / 4, 2), (SLICE_BYTES * 2, 2)] {
        store.state().requests.clear();
        fetch(requiring_concurrency(&store, slices), bytes, slices as u64 * SLICE_BYTES / bytes)
            .await;
        assert_eq!(store.count("GET /bucket/wal/"), slices);
    }
}

#[tokio::test]
async fn a_chunk_is_archived_only_with_enough_intact_copies() {
    let stores = [(); 2].map(|()| MockStore::start(SECRET));
    let both = || open(&stores.each_ref().map(|store| s3(store, "s3://bucket")), 2);
    let mut backlog = Backlog::new(&both(), 2).await;
    refuse_slice(&stores[1], 1);
    for _ in 0..2 {
        assert_contains(&backlog.upload().await.unwrap_err().to_string(), "SlowDown");
    }
    assert_eq!(stores.each_ref().map(stored_slices), [vec![0, 1], vec![0]]);
    assert_eq!(backlog.archive_end(both()).await, Lsn(SLICE_BYTES));

    let first_attempt = stores[0].state().objects.clone();
    stores[1].state().intercept = None;
    backlog.upload().await.unwrap();
    assert_eq!(stored_slices(&stores[1]), [0, 1]);
    assert_eq!(stores[0].state().objects, first_attempt);

    // A store may keep the beginning of a request whose sender has crashed.
    let first = || open(&[s3(&stores[0], "s3://bucket")], 1);
    assert_eq!(backlog.archive_end(first()).await, backlog.end);
    stores[0].state().objects.values_mut().next_back().unwrap().pop();
    assert_eq!(backlog.archive_end(first()).await, Lsn(SLICE_BYTES));
}

#[tokio::test]
async fn a_failed_copy_leaves_no_gap() {
    let [from, to] = [(); 2].map(|()| MockStore::start(SECRET));
    for slice in 0..12 {
        let [start, end] = [slice, slice + 1].map(|slice| Lsn(slice * SLICE_BYTES));
        let chunk =
            WalChunk { timeline: Timeline(1), from: start, to: end, writer: "w".to_owned() };
        from.state().objects.insert(format!("/bucket/{}", chunk.name()), b"chunk".to_vec());
    }
    let repositories = open(&[&from, &to].map(|store| s3(store, "s3://bucket")), 1);
    repositories.compare(|_| true).await.unwrap();
    refuse_slice(&to, 4);
    repositories.catch_up().await.unwrap_err();
    assert_eq!(stored_slices(&to), [0, 1, 2, 3]);
    to.state().intercept = None;
    assert_eq!(repositories.catch_up().await.unwrap(), 8);
}

#[tokio::test]
async fn a_chunk_that_a_listing_has_missed_is_not_a_gap() {
    let store = MockStore::start(SECRET);
    let repositories = open(&[s3(&store, "s3://bucket")], 1);
    Backlog::new(&repositories, 3).await.upload().await.unwrap();
    let hide = |slice: u64, mut listings: u32| {
        let name = format!("/{:016X}-", slice * SLICE_BYTES);
        store.state().rewrite = Some(Box::new(move |_, response| {
            let body = String::from_utf8_lossy(&response.body).into_owned();
            if listings > 0 && body.contains(&name) {
                (listings, response.body) = (listings - 1, body.replace(&name, "/other").into());
            }
        }));
    };
    hide(1, 1);
    assert_eq!(WalRange::all(&repositories, &cipher(), Timeline(1)).await.unwrap().len(), 1);
    // The first listing is only for prefetching.
    hide(0, 2);
    fetch(repositories.clone(), SLICE_BYTES, 1).await;

    // The missed chunk is the first of a new timeline.
    repositories.create("timeline/00000002", "1\t0/3000000\tfailover\n".into()).await.unwrap();
    for from in [3 * SLICE_BYTES, 3 * SLICE_BYTES + 8] {
        let (from, to, writer) = (Lsn(from), Lsn(from + 8), "w".to_owned());
        let name = WalChunk { timeline: Timeline(2), from, to, writer }.name();
        repositories.create(&name, cipher().encrypt(&name, &[0; 16]).into()).await.unwrap();
    }
    hide(3, 1);
    assert_eq!(WalRange::all(&repositories, &cipher(), Timeline(2)).await.unwrap().len(), 1);
}
