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
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::atomic_file;

/// Time to wait for the resolver before falling back to a cached result.
const STALE_FALLBACK_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of cached host names.
const MAX_CACHED_NAMES: usize = 256;
/// The C library's messages for a name that definitely does not exist. Any other error (no server,
/// no network, server failure) counts as no response.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

/// Name of the cache file in the node's `data_dir`.
pub const CACHE_FILE: &str = "addresses.json";

static DNS_CACHE: LazyLock<DnsCache> = LazyLock::new(DnsCache::default);

/// Resolves a host name or IP literal to IP addresses.
///
/// # Errors
/// Fails if the name does not exist, or if the resolver is unavailable and nothing is cached.
pub async fn resolve_host(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
        return Ok(vec![ip]);
    }
    let query = |name: String| async move {
        let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
        Ok(found.map(|address| address.ip()).collect())
    };
    DNS_CACHE.resolve_host(host, query).await
}

/// Resolves `address` (`host:port`) to socket addresses.
///
/// # Errors
/// Fails like [`resolve_host`], or if the address is malformed.
pub async fn resolve_socket_addrs(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(one) = address.parse() {
        return Ok(vec![one]);
    }
    let parts =
        address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let Some((host, port)) = parts else {
        let message = format!("invalid address {address:?}: expected host:port");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    };
    let found = resolve_host(host).await?;
    Ok(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Loads the DNS cache from `dir` and saves future lookup results there.
pub fn enable_persistence(dir: &Path) {
    let file = dir.join(CACHE_FILE);
    match atomic_file::read(&file) {
        Ok(Some(text)) => match serde_json::from_str::<BTreeMap<String, Vec<IpAddr>>>(&text) {
            Ok(cached) => DNS_CACHE.lock().entries = cached,
            Err(error) => {
                warn!(%error, file = %file.display(), "could not parse the DNS cache; ignoring it")
            }
        },
        Ok(None) => {}
        Err(error) => warn!(%error, file = %file.display(), "could not read the DNS cache"),
    }
    DNS_CACHE.lock().file = Some(file);
}

type LookupResult = Result<Vec<IpAddr>, Arc<io::Error>>;
type PendingLookup = watch::Receiver<Option<LookupResult>>;

#[derive(Clone, Default)]
struct DnsCache(Arc<Mutex<DnsCacheState>>);

#[derive(Default)]
struct DnsCacheState {
    entries: BTreeMap<String, Vec<IpAddr>>,
    /// Lookups in flight. The C library can take long to time out, and blocks a thread meanwhile.
    in_flight: BTreeMap<String, PendingLookup>,
    file: Option<PathBuf>,
    /// Whether the DNS cache is being written to disk.
    writing: bool,
}

impl DnsCache {
    fn lock(&self) -> MutexGuard<'_, DnsCacheState> {
        // Poisoning is harmless: the code under this lock never leaves the state inconsistent.
        self.0.lock_unpoisoned()
    }

    async fn resolve_host<F>(
        &self,
        host: &str,
        query: impl FnOnce(String) -> F,
    ) -> io::Result<Vec<IpAddr>>
    where
        F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        let mut pending = self.lookup(host, query);
        let cached = self.lock().entries.get(host).cloned();
        let answer = async {
            let answer = pending.wait_for(Option::is_some).await;
            answer.ok().and_then(|found| found.clone())
        };
        let answer = match &cached {
            Some(_) => tokio::time::timeout(STALE_FALLBACK_TIMEOUT, answer).await.ok().flatten(),
            None => answer.await,
        };
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "DNS lookup timed out");
        match (answer, cached) {
            (Some(Ok(found)), _) => Ok(found),
            (Some(Err(error)), _) if is_no_such_name(&error) => Err(clone_error(&error)),
            (_, Some(cached)) => Ok(cached),
            (Some(Err(error)), None) => Err(clone_error(&error)),
            (None, None) => Err(timed_out()),
        }
    }

    /// Starts a DNS lookup of `host` unless one is in flight. The result is cached, however late it
    /// arrives.
    fn lookup<F>(&self, host: &str, query: impl FnOnce(String) -> F) -> PendingLookup
    where
        F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
    {
        let mut state = self.lock();
        // A lookup whose task was dropped with its runtime will never complete.
        if let Some(pending) = state.in_flight.get(host).filter(|p| p.has_changed().is_ok()) {
            return pending.clone();
        }
        let (sender, pending) = watch::channel(None);
        state.in_flight.insert(host.to_owned(), pending.clone());
        let (cache, host) = (self.clone(), host.to_owned());
        let answer = query(host.clone());
        tokio::spawn(async move {
            let found = match answer.await {
                Ok(found) if found.is_empty() => Err(io::Error::other(NO_SUCH_NAME[1])),
                found => found,
            };
            cache.store_result(&host, found.as_ref().ok());
            sender.send_replace(Some(found.map_err(Arc::new)));
        });
        pending
    }

    fn store_result(&self, host: &str, found: Option<&Vec<IpAddr>>) {
        let mut state = self.lock();
        state.in_flight.remove(host);
        let Some(found) = found else { return };
        let sorted = |all: &Vec<IpAddr>| {
            let mut all = all.clone();
            all.sort_unstable();
            all
        };
        // The resolver returns addresses in varying order.
        let same = state.entries.get(host).is_some_and(|cached| sorted(cached) == sorted(found));
        if same || (state.entries.len() >= MAX_CACHED_NAMES && !state.entries.contains_key(host)) {
            return;
        }
        info!(host, addresses = ?found, "resolved host name");
        state.entries.insert(host.to_owned(), found.clone());
        if state.file.is_some() && !std::mem::replace(&mut state.writing, true) {
            let cache = self.clone();
            drop(tokio::task::spawn_blocking(move || cache.save()));
        }
    }

    /// Saves the DNS cache, and again if it changed during the write.
    fn save(&self) {
        loop {
            let (file, cached) = {
                let state = self.lock();
                (state.file.clone(), state.entries.clone())
            };
            if let Some(file) = file
                && let Err(error) = save(&file, &cached)
            {
                warn!(%error, file = %file.display(), "could not save the DNS cache");
            }
            let mut state = self.lock();
            if state.entries == cached {
                state.writing = false;
                return;
            }
        }
    }
}

fn save(file: &Path, cached: &BTreeMap<String, Vec<IpAddr>>) -> io::Result<()> {
    atomic_file::write(file, &serde_json::to_string_pretty(cached)?, 0o644)
}

/// Checks whether the resolver reported that the name does not exist.
fn is_no_such_name(error: &io::Error) -> bool {
    let message = error.to_string();
    NO_SUCH_NAME.iter().any(|pattern| message.contains(pattern))
}

fn clone_error(error: &Arc<io::Error>) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn lookup(
        cache: &DnsCache,
        answer: Result<&str, &'static str>,
    ) -> Result<Vec<IpAddr>, String> {
        let answer = match answer {
            Ok(ip) => Ok(vec![ip.parse().unwrap()]),
            Err(message) => Err(io::Error::other(message)),
        };
        cache.resolve_host("db", |_| async move { answer }).await.map_err(|e| e.to_string())
    }

    #[tokio::test]
    async fn cache_is_used_only_when_resolver_is_unavailable() {
        let cache = DnsCache::default();
        let one: Vec<IpAddr> = vec!["10.0.0.1".parse().unwrap()];
        let other: Vec<IpAddr> = vec!["10.0.0.2".parse().unwrap()];
        let unavailable = "Temporary failure in name resolution";
        assert_eq!(lookup(&cache, Err(unavailable)).await, Err(unavailable.to_owned()));
        assert_eq!(lookup(&cache, Ok("10.0.0.1")).await, Ok(one.clone()));
        assert_eq!(lookup(&cache, Err(unavailable)).await, Ok(one.clone()));
        assert_eq!(lookup(&cache, Ok("10.0.0.2")).await, Ok(other.clone()));
        assert!(
            lookup(&cache, Err(NO_SUCH_NAME[0])).await.is_err(),
            "an unknown name is not looked up in the cache"
        );
        assert_eq!(lookup(&cache, Err(unavailable)).await, Ok(other.clone()));

        // Only one lookup runs at a time, and callers with a cached address do not wait for it to
        // finish.
        let never = |_: String| std::future::pending();
        assert_eq!(cache.resolve_host("db", never).await.unwrap(), other);
        let again = |_| async { Err(io::Error::other("asked twice")) };
        assert_eq!(cache.resolve_host("db", again).await.unwrap(), other);
    }

    #[tokio::test]
    async fn cache_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = DnsCache::default();
        cache.lock().file = Some(dir.path().join(CACHE_FILE));
        lookup(&cache, Ok("10.0.0.1")).await.unwrap();
        while cache.lock().writing {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        enable_persistence(dir.path());
        let cached = DNS_CACHE.lock().entries.clone();
        assert_eq!(cached["db"], ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(resolve_host("[::1]").await.unwrap(), ["::1".parse::<IpAddr>().unwrap()]);
    }
}
