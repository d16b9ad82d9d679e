//! DNS resolution with a persistent cache that serves stale addresses when the resolver is
//! unavailable.
//!
//! There is one cache per process. A DNS outage must not break connections between nodes,
//! replication or node startup. Any definite response from the resolver overrides the cache,
//! including "no such name".

// This module calls the real resolver.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tracing::{info, warn};

use crate::small_file;

/// Time to wait for the resolver before falling back to a cached result.
const PATIENCE: Duration = Duration::from_millis(250);
/// Maximum number of cached host names.
const NAMES_MAX: usize = 256;
/// The C library's messages for a name that definitely does not exist. Any other error (no server,
/// no network, server failure) counts as no response.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

/// Name of the cache file in the node's `data_dir`.
pub const FILE: &str = "addresses.json";

static NAMES: LazyLock<Names> = LazyLock::new(Names::default);

/// Resolves a host name or IP literal to IP addresses.
///
/// # Errors
/// Fails if the name does not exist, or if the resolver is unavailable and nothing is cached.
pub async fn addresses(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
        return Ok(vec![ip]);
    }
    let ask = |name: String| async move {
        let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
        Ok(found.map(|address| address.ip()).collect())
    };
    NAMES.addresses(host, ask).await
}

/// Resolves `address` (`host:port`) to socket addresses.
///
/// # Errors
/// Fails like [`addresses`], or if the address is malformed.
pub async fn sockets(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(one) = address.parse() {
        return Ok(vec![one]);
    }
    let parts =
        address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let Some((host, port)) = parts else {
        let why = format!("{address:?} is not an address of the form host:port");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    };
    let found = addresses(host).await?;
    Ok(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Loads the cache from `dir` and saves future results there.
pub fn keep(dir: &Path) {
    let file = dir.join(FILE);
    match small_file::read(&file) {
        Ok(Some(text)) => match serde_json::from_str::<BTreeMap<String, Vec<IpAddr>>>(&text) {
            Ok(known) => NAMES.lock().known = known,
            Err(error) => warn!(%error, file = %file.display(), "known addresses are lost"),
        },
        Ok(None) => {}
        Err(error) => warn!(%error, file = %file.display(), "known addresses are not read"),
    }
    NAMES.lock().file = Some(file);
}

type Found = Result<Vec<IpAddr>, Arc<io::Error>>;
type Pending = watch::Receiver<Option<Found>>;

#[derive(Clone, Default)]
struct Names(Arc<Mutex<Memory>>);

#[derive(Default)]
struct Memory {
    known: BTreeMap<String, Vec<IpAddr>>,
    /// Lookups in flight. The C library can take long to time out, and blocks a thread meanwhile.
    asked: BTreeMap<String, Pending>,
    file: Option<PathBuf>,
    /// Whether the cache is being saved.
    writing: bool,
}

impl Names {
    fn lock(&self) -> MutexGuard<'_, Memory> {
        // Poisoning is harmless: the code under this lock never leaves the state inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn addresses<F>(
        &self,
        host: &str,
        ask: impl FnOnce(String) -> F,
    ) -> io::Result<Vec<IpAddr>>
    where
        F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        let mut pending = self.ask(host, ask);
        let known = self.lock().known.get(host).cloned();
        let answer = async {
            let answer = pending.wait_for(Option::is_some).await;
            answer.ok().and_then(|found| found.clone())
        };
        let answer = match &known {
            Some(_) => tokio::time::timeout(PATIENCE, answer).await.ok().flatten(),
            None => answer.await,
        };
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "the resolver does not answer");
        match (answer, known) {
            (Some(Ok(found)), _) => Ok(found),
            (Some(Err(error)), _) if is_answer(&error) => Err(again(&error)),
            (_, Some(known)) => Ok(known),
            (Some(Err(error)), None) => Err(again(&error)),
            (None, None) => Err(silent()),
        }
    }

    /// Starts a lookup unless one is in flight. The result is cached, however late it arrives.
    fn ask<F>(&self, host: &str, ask: impl FnOnce(String) -> F) -> Pending
    where
        F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        let mut memory = self.lock();
        // A lookup whose task was dropped with its runtime will never complete.
        if let Some(pending) = memory.asked.get(host).filter(|p| p.has_changed().is_ok()) {
            return pending.clone();
        }
        let (tell, pending) = watch::channel(None);
        memory.asked.insert(host.to_owned(), pending.clone());
        let (names, host) = (self.clone(), host.to_owned());
        let answer = ask(host.clone());
        tokio::spawn(async move {
            let found = match answer.await {
                Ok(found) if found.is_empty() => Err(io::Error::other(NO_SUCH_NAME[1])),
                found => found,
            };
            names.learn(&host, found.as_ref().ok());
            tell.send_replace(Some(found.map_err(Arc::new)));
        });
        pending
    }

    fn learn(&self, host: &str, found: Option<&Vec<IpAddr>>) {
        let mut memory = self.lock();
        memory.asked.remove(host);
        let Some(found) = found else { return };
        let sorted = |all: &Vec<IpAddr>| {
            let mut all = all.clone();
            all.sort_unstable();
            all
        };
        // The resolver returns addresses in varying order.
        let same = memory.known.get(host).is_some_and(|known| sorted(known) == sorted(found));
        if same || (memory.known.len() >= NAMES_MAX && !memory.known.contains_key(host)) {
            return;
        }
        info!(host, addresses = ?found, "the addresses of a host");
        memory.known.insert(host.to_owned(), found.clone());
        if memory.file.is_some() && !std::mem::replace(&mut memory.writing, true) {
            let names = self.clone();
            drop(tokio::task::spawn_blocking(move || names.write()));
        }
    }

    /// Saves the DNS cache, and again if it changed during the write.
    fn write(&self) {
        loop {
            let (file, known) = {
                let memory = self.lock();
                (memory.file.clone(), memory.known.clone())
            };
            if let Some(file) = file
                && let Err(error) = write(&file, &known)
            {
                warn!(%error, file = %file.display(), "known addresses are not kept");
            }
            let mut memory = self.lock();
            if memory.known == known {
                memory.writing = false;
                return;
            }
        }
    }
}

fn write(file: &Path, known: &BTreeMap<String, Vec<IpAddr>>) -> io::Result<()> {
    small_file::write(file, &serde_json::to_string_pretty(known)?, 0o644)
}

/// Checks whether the resolver reported that the name does not exist.
fn is_answer(error: &io::Error) -> bool {
    let said = error.to_string();
    NO_SUCH_NAME.iter().any(|words| said.contains(words))
}

fn again(error: &Arc<io::Error>) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ask(names: &Names, answer: Result<&str, &'static str>) -> Result<Vec<IpAddr>, String> {
        let answer = match answer {
            Ok(ip) => Ok(vec![ip.parse().unwrap()]),
            Err(why) => Err(io::Error::other(why)),
        };
        names.addresses("db", |_| async move { answer }).await.map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn what_is_known_stands_in_for_no_answer_and_for_no_other() {
        let names = Names::default();
        let one: Vec<IpAddr> = vec!["10.0.0.1".parse().unwrap()];
        let other: Vec<IpAddr> = vec!["10.0.0.2".parse().unwrap()];
        let away = "Temporary failure in name resolution";
        assert_eq!(ask(&names, Err(away)).await, Err(away.to_owned()));
        assert_eq!(ask(&names, Ok("10.0.0.1")).await, Ok(one.clone()));
        assert_eq!(ask(&names, Err(away)).await, Ok(one.clone()));
        assert_eq!(ask(&names, Ok("10.0.0.2")).await, Ok(other.clone()));
        assert!(ask(&names, Err(NO_SUCH_NAME[0])).await.is_err(), "that is an answer");
        assert_eq!(ask(&names, Err(away)).await, Ok(other.clone()));

        // Only one lookup runs at a time, and callers with a cached address do not wait for it to
        // finish.
        let never = |_: String| std::future::pending();
        assert_eq!(names.addresses("db", never).await.unwrap(), other);
        let again = |_| async { Err(io::Error::other("asked twice")) };
        assert_eq!(names.addresses("db", again).await.unwrap(), other);
    }

    #[tokio::test]
    async fn it_is_kept_for_the_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let names = Names::default();
        names.lock().file = Some(dir.path().join(FILE));
        ask(&names, Ok("10.0.0.1")).await.unwrap();
        while names.lock().writing {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        keep(dir.path());
        let known = NAMES.lock().known.clone();
        assert_eq!(known["db"], ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(addresses("[::1]").await.unwrap(), ["::1".parse::<IpAddr>().unwrap()]);
    }
}
