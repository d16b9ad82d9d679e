//! The `restore_command` of a recovery: PostgreSQL runs `hanode fetch-log`, which requests WAL
//! files from the process that holds the encryption keys.
//!
//! Each connection carries one request: a file name and a newline. The first byte of the response
//! says whether the content follows, the file does not exist, or an error message follows.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use quorate_host::fs::{self, File};
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::timeline_history::{self, TimelineHistory};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use super::drop_scan::DropScan;
use super::limits::ReplayLimits;
use super::recover::{RecoveryJob, RecoveryProgress};
use super::tablespace_guard::TablespaceGuard;
use crate::wal::WalFetcher;

const FOUND: u8 = b'+';
const NOT_FOUND: u8 = b'-';
const FAILED: u8 = b'!';
/// An exit code above 125 aborts recovery instead of being taken for the end of the WAL (PostgreSQL
/// manual, `restore_command`).
const EXIT_ABORT_RECOVERY: u8 = 200;

/// Buffer size for comparing or sending WAL files. A segment can be as large as 1 GiB.
const BUFFER_BYTES: usize = 1 << 20;

/// First argument with which PostgreSQL runs `hanode` or `hactl` as its `restore_command`.
pub const SUBCOMMAND: &str = "fetch-log";

/// Runs as `restore_command` if the arguments are `fetch-log`, a socket, a file name and a
/// destination. Returns `None` otherwise.
pub fn run_if_requested(arguments: &[OsString]) -> Option<ExitCode> {
    match arguments {
        [task, socket, name, to] if task == SUBCOMMAND => {
            Some(fetch(socket.as_ref(), &name.to_string_lossy(), to.as_ref()))
        }
        _ => None,
    }
}

/// Fetches the file `name` from the process at `socket` and writes it to `to`. Returns the exit
/// code for PostgreSQL.
fn fetch(socket: &Path, name: &str, to: &Path) -> ExitCode {
    match request_file(socket, name, to) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("hanode: could not fetch WAL file {name}: {error}");
            ExitCode::from(EXIT_ABORT_RECOVERY)
        }
    }
}

fn request_file(socket: &Path, name: &str, to: &Path) -> io::Result<bool> {
    let mut stream = UnixStream::connect(socket)?;
    writeln!(stream, "{name}")?;
    let mut response = BufReader::new(stream);
    let mut kind = [0];
    response.read_exact(&mut kind)?;
    match kind[0] {
        FOUND => {
            let mut file = fs::create(to)?;
            let mut length = String::new();
            response.read_line(&mut length)?;
            let copied = io::copy(&mut response, &mut file)?;
            match length.trim() == copied.to_string() {
                true => Ok(true),
                false => Err(io::Error::other("incomplete response")),
            }
        }
        NOT_FOUND => Ok(false),
        _ => {
            let mut message = String::new();
            response.read_to_string(&mut message)?;
            Err(io::Error::other(message))
        }
    }
}

/// Checks whether a segment in `pg_wal` holds more streamed WAL than the copy fetched from the
/// archive. PostgreSQL would replace the local segment with the shorter one.
fn has_longer_segment(job: &RecoveryJob<'_>, segment: Segment, fetched: &Path) -> io::Result<bool> {
    // On an older timeline, the local segment may contain WAL of a deposed primary.
    if segment.timeline != job.timeline {
        return Ok(false);
    }
    let path = job.data.join("pg_wal").join(segment.file_name(job.segment_bytes));
    let local = job
        .user
        .run_as(|| fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path))?;
    extends(local?, open_fetched(fetched)?)
}

/// Checks whether a fetched timeline history file is only a comment while the server has its own
/// file of that name, which PostgreSQL would then overwrite. This happens for the timeline of an
/// interrupted promotion, which the repository does not know yet.
fn has_own_history(job: &RecoveryJob<'_>, name: &str, fetched: &Path) -> io::Result<bool> {
    let mut first = [0];
    open_fetched(fetched)?.read_exact(&mut first)?;
    let local = job.data.join("pg_wal").join(name);
    Ok(first == *b"#" && job.user.run_as(|| local.exists())?)
}

/// Opens a fetched WAL file with this process's permissions. Its directory belongs to PostgreSQL's
/// OS user, who could replace the file with a link.
pub(super) fn open_fetched(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new()
        .own_file()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)
}

/// Checks whether `local` equals `fetched` up to the trailing zeros of `fetched`, and has more WAL
/// after that.
fn extends(mut local: File, mut fetched: File) -> io::Result<bool> {
    let mut left = fetched.metadata()?.len();
    if local.metadata()?.len() != left {
        return Ok(false);
    }
    let (mut ours, mut theirs, mut differs) = (vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES], false);
    while left > 0 {
        let length = usize::try_from(left).map_or(BUFFER_BYTES, |left| left.min(BUFFER_BYTES));
        let (ours, theirs) = (&mut ours[..length], &mut theirs[..length]);
        local.read_exact(ours)?;
        fetched.read_exact(theirs)?;
        let content = trim_trailing_zeros(theirs);
        if !ours.starts_with(content) || (differs && !content.is_empty()) {
            return Ok(false);
        }
        differs |= ours != theirs;
        left -= length as u64;
    }
    Ok(differs)
}

/// Returns a segment without its trailing zeros.
fn trim_trailing_zeros(mut segment: &[u8]) -> &[u8] {
    for zeros in [&[0; 8192][..], &[0]] {
        while let Some(rest) = segment.strip_suffix(zeros) {
            segment = rest;
        }
    }
    segment
}

/// Serves the WAL requests of a standby cluster's member until dropped.
pub(crate) async fn serve_member(
    listener: UnixListener,
    fetcher: WalFetcher,
    job: &RecoveryJob<'_>,
    progress: &RecoveryProgress,
) -> io::Result<()> {
    serve(listener, fetcher, job, progress, true, None, None).await
}

/// Leads a server that seeks the latest timeline to that of `history` and no further. It probes
/// consecutive IDs, so those in between need a file. Returns the response, if there is a fixed one.
fn steer_to(history: &TimelineHistory, name: &str) -> Option<Vec<u8>> {
    let timeline = timeline_history::parse_file_name(name)?;
    if timeline > history.timeline {
        return Some(vec![NOT_FOUND]);
    }
    let is_skipped = timeline < history.timeline
        && history.entries.first().is_some_and(|first| first.timeline < timeline)
        && history.entries.iter().all(|entry| entry.timeline != timeline);
    let text = is_skipped.then(|| TimelineHistory::placeholder(timeline).render())?;
    Some(format!("+{}\n{text}", text.len()).into_bytes())
}

/// Serves the WAL requests of PostgreSQL's `restore_command` until dropped.
///
/// With `follows`, errors are reported as a missing file: a standby then retries, whereas an error
/// would terminate it. The server's promotion is aborted if the replayed WAL has raised one of
/// `limits`, such as `max_connections`, because the server would record its own lower values.
///
/// # Errors
/// The socket fails.
pub(super) async fn serve(
    listener: UnixListener,
    mut fetcher: WalFetcher,
    job: &RecoveryJob<'_>,
    progress: &RecoveryProgress,
    follows: bool,
    limits: Option<&ReplayLimits>,
    mut tablespaces: Option<&mut TablespaceGuard<'_>>,
) -> io::Result<()> {
    let (mut has_replayed, mut drop_scan) = (false, DropScan::default());
    let mut is_ahead = false;
    loop {
        let (stream, _) = listener.accept().await?;
        let mut stream = tokio::io::BufReader::new(stream);
        let mut name = String::new();
        stream.read_line(&mut name).await?;
        let name = name.trim();
        let segment = Segment::parse(name, job.segment_bytes);
        if progress.seeks_latest {
            // The server has learned of a later timeline by streaming. The archived one may go on
            // past the switch point, with a deposed primary's WAL.
            is_ahead |= segment.is_some_and(|segment| segment.timeline > job.timeline);
            let withheld = is_ahead.then(|| vec![NOT_FOUND]);
            if let Some(response) = withheld.or_else(|| steer_to(fetcher.history(), name)) {
                let _ = stream.write_all(&response).await;
                continue;
            }
        }
        // After the last record, PostgreSQL asks for history files to find a free timeline.
        let is_promoting =
            std::mem::replace(&mut has_replayed, segment.is_some()) && segment.is_none();
        if let Some(limits) = limits.filter(|_| is_promoting)
            && limits.clone().raise(job, "").await
        {
            let _ =
                stream.write_all(&[&[FAILED][..], b"restarting with higher limits"].concat()).await;
            let _ = stream.shutdown().await;
            continue;
        }
        // The client may have been killed, so write errors are ignored.
        let fetched =
            if follows { fetcher.get_incremental(name).await } else { fetcher.get(name).await };
        let guarded = tablespaces.as_mut().zip(segment);
        let _ = match fetched {
            Ok(Some(path)) => {
                if let Some(segment) = segment {
                    progress.count_segment(segment.number);
                    let is_target = segment.timeline == job.timeline;
                    progress.has_target_timeline.fetch_or(is_target, Ordering::Relaxed);
                }
                let is_stale = match segment {
                    Some(segment) => has_longer_segment(job, segment, &path).unwrap_or(false),
                    None => has_own_history(job, name, &path).unwrap_or(false),
                };
                let file = open_fetched(&path)?;
                let head = format!("+{}\n", file.metadata()?.len());
                let _ = fs::nonblocking::remove_file(&path).await;
                if let Some((guard, segment)) = guarded {
                    guard.examine(segment, (!is_stale).then_some(&file)).await?;
                }
                if let Some(segment) = segment
                    && let Some(stop) =
                        drop_scan.check(job, progress, &mut fetcher, segment, &file).await?
                {
                    progress.early_stop.get_or_init(|| stop);
                    stream
                        .write_all(&[&[FAILED][..], b"restarting with an earlier target"].concat())
                        .await
                } else if is_stale {
                    stream.write_all(&[NOT_FOUND]).await
                } else {
                    let head = stream.write_all(head.as_bytes()).await;
                    let file = tokio::fs::File::from_std(file);
                    let mut content = tokio::io::BufReader::with_capacity(BUFFER_BYTES, file);
                    head.and(tokio::io::copy_buf(&mut content, &mut stream).await.map(drop))
                }
            }
            Ok(None) => {
                if let Some((guard, segment)) = guarded {
                    guard.examine(segment, None).await?;
                }
                stream.write_all(&[NOT_FOUND]).await
            }
            Err(error) if follows => {
                progress.record_error(&error);
                stream.write_all(&[NOT_FOUND]).await
            }
            Err(error) => {
                progress.record_error(&error);
                let text = [&[FAILED], error.to_string().as_bytes()].concat();
                stream.write_all(&text).await
            }
        };
        let _ = stream.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streamed_segment_is_kept_only_if_it_continues_the_fetched_one() {
        let segment = |runs: &[(usize, usize)]| {
            let mut content = vec![0; 3 * BUFFER_BYTES];
            runs.iter().for_each(|(from, to)| content[*from..*to].fill(7));
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).and_then(|()| io::Seek::rewind(&mut file)).unwrap();
            file
        };
        let keeps = |local, fetched| extends(segment(local), segment(fetched)).unwrap();
        assert!(keeps(&[(0, 2 * BUFFER_BYTES + 5)], &[(0, BUFFER_BYTES + 5)]));
        assert!(!keeps(&[(0, BUFFER_BYTES + 5)], &[(0, BUFFER_BYTES + 5)]));
        assert!(!keeps(&[(0, BUFFER_BYTES + 4)], &[(0, BUFFER_BYTES + 5)]));
        assert!(!keeps(&[(0, 3 * BUFFER_BYTES)], &[(0, 5), (BUFFER_BYTES, BUFFER_BYTES + 5)]));
    }
}
