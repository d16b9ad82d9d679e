//! Seeded simulation of two repositories with outages. It checks ownership, and that each receives
//! the objects it has missed. It runs the real repository code on real files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Repositories, RepositoryConfig, RepositoryOwner};
use crate::mutant::{ACTIVE_MUTANT, Mutant};
use crate::{Cipher, Error};

const STEPS: usize = 60;

struct World {
    dir: tempfile::TempDir,
    rng: StdRng,
    /// Index of the repository that is currently unreachable in the simulation. One is always
    /// reachable.
    unreachable: Option<usize>,
}

fn text(error: Error) -> String {
    error.to_string()
}

fn ensure(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

impl World {
    fn new(seed: u64) -> Self {
        // Repositories fsync every write, which would dominate the run time on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let world = Self { dir, rng: StdRng::seed_from_u64(seed), unreachable: None };
        (0..2).for_each(|index| fs::create_dir(world.repository_dir(index)).unwrap());
        world
    }

    fn repository_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(index.to_string())
    }

    /// Opens the repositories as a new process would.
    fn open_repositories(&self) -> Repositories {
        let config = |n| RepositoryConfig {
            address: self.repository_dir(n).display().to_string(),
            ..RepositoryConfig::default()
        };
        Repositories::open(&[0, 1].map(config), 1).unwrap()
    }

    fn reachable(&self) -> impl Iterator<Item = usize> {
        (0..2).filter(|index| self.unreachable != Some(*index))
    }

    async fn set_unreachable(&mut self, unreachable: Option<usize>) {
        let gone = self.dir.path().join("gone");
        if let Some(index) = std::mem::replace(&mut self.unreachable, unreachable) {
            fs::rename(&gone, self.repository_dir(index)).unwrap();
        }
        if let Some(index) = unreachable {
            fs::rename(self.repository_dir(index), &gone).unwrap();
        }
        // Longer than the backoff of a failed repository.
        tokio::time::advance(Duration::from_secs(100)).await;
    }

    async fn change_outage(&mut self) {
        let unreachable = Some(self.rng.random_range(0..3)).filter(|index| *index < 2);
        self.set_unreachable(unreachable).await;
    }

    /// Simulates control planes that take ownership of the repositories from each other. Whenever a
    /// reachable repository records the latest change, the new owner must be able to write, and no
    /// other control plane may start or continue writing.
    async fn ownership(&mut self) -> Result<(), String> {
        let owner = |n: usize| RepositoryOwner {
            cluster: "main".to_owned(),
            system: "7".to_owned(),
            control_plane: n.to_string(),
        };
        let mut writers =
            BTreeMap::from([(0, self.open_repositories().claim(owner(0)).await.map_err(text)?)]);
        let (mut leader, mut up_to_date) = (0, BTreeSet::from([0, 1]));
        for _ in 0..STEPS {
            let n = self.rng.random_range(0..3);
            let is_known = self.reachable().any(|index| up_to_date.contains(&index));
            match self.rng.random_range(0..6) {
                0 if is_known && n != leader => {
                    writers.insert(
                        n,
                        self.open_repositories().take_ownership(owner(n), 1).await.map_err(text)?,
                    );
                    (leader, up_to_date) = (n, self.reachable().collect());
                }
                1 | 2 if is_known => {
                    let claimed = self.open_repositories().claim(owner(n)).await;
                    ensure(claimed.is_ok() == (n == leader), &format!("{n} claims: {claimed:?}"))?;
                }
                3 if is_known && writers.contains_key(&n) => {
                    let confirmed = writers[&n].verify_ownership().await;
                    ensure(
                        confirmed.is_ok() == (n == leader),
                        &format!("{n} asks: {confirmed:?}"),
                    )?;
                }
                _ => self.change_outage().await,
            }
        }
        Ok(())
    }

    /// Simulates writing, damaging and removing objects. No existing object may ever be reported as
    /// missing. In the end each repository must have all of them intact, and none that it had
    /// removed.
    async fn syncing(&mut self) -> Result<(), String> {
        let (cipher, mut repositories, mut has_forgotten) =
            (Cipher::new(&[7; 32]), self.open_repositories(), false);
        let (mut live, mut removed) = (BTreeMap::<String, Vec<u8>>::new(), Vec::new());
        for step in 0..STEPS {
            let some = live.keys().nth(self.rng.random_range(0..=live.len())).cloned();
            match (self.rng.random_range(0..30), some) {
                (0..8, _) => {
                    let name = format!("pack/{step}");
                    let ciphertext = cipher.encrypt(&name, b"plain");
                    repositories.create(&name, ciphertext.clone().into()).await.map_err(text)?;
                    live.insert(name, ciphertext);
                }
                (8..12, Some(name)) => {
                    ensure(
                        !matches!(repositories.read(&name).await, Ok(None)),
                        "it is called missing",
                    )?;
                }
                (12..15, Some(name)) => {
                    // The removal returns an error if the unreachable repository still has the
                    // object.
                    drop(repositories.remove(std::slice::from_ref(&name)).await);
                    removed.extend(
                        self.reachable().map(|index| self.repository_dir(index).join(&name)),
                    );
                    live.remove(&name);
                }
                (15..18, Some(name))
                    if (0..2).all(|n| self.repository_dir(n).join(&name).exists()) =>
                {
                    fs::write(self.repository_dir(0).join(&name), "rotten").unwrap();
                    repositories.read_decrypted(&cipher, &name, 100).await.map_err(text)?;
                    repositories.catch_up().await.map_err(text)?;
                }
                (18..20, _) => drop(repositories.catch_up().await),
                (20, _) => (repositories, has_forgotten) = (self.open_repositories(), true),
                _ => self.change_outage().await,
            }
        }
        self.set_unreachable(None).await;
        if has_forgotten {
            repositories.compare(|name| live.contains_key(name)).await.map_err(text)?;
        }
        repositories.catch_up().await.map_err(text)?;
        for (name, content) in &live {
            let has = |index| {
                fs::read(self.repository_dir(index).join(name)).is_ok_and(|is| is == *content)
            };
            ensure((0..2).all(has), &format!("a site lacks {name}"))?;
        }
        ensure(removed.iter().all(|path| !path.exists()), "what was removed is back")
    }
}

async fn run(seed: u64) -> Result<(), String> {
    World::new(seed).ownership().await?;
    World::new(seed).syncing().await
}

#[tokio::test(start_paused = true)]
async fn repositories_have_one_owner_and_converge() {
    let seeds = std::env::var("SEEDS").map_or(60, |n| n.parse().expect("SEEDS is a number"));
    for seed in 0..seeds {
        run(seed).await.unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
}

#[tokio::test(start_paused = true)]
async fn every_mutant_is_detected() {
    use Mutant::*;
    let ownership_mutants =
        [ForeignAdmitted, FirstRepositoryDecidesOwner, StaleOwnerNotUpdated, OwnerNotConfirmed];
    let sync_mutants = [
        MissedWriteForgotten,
        NothingCompared,
        DeletedObjectRestored,
        DamageNotRepaired,
        ErrorIsMissing,
    ];
    for mutant in ownership_mutants.into_iter().chain(sync_mutants) {
        ACTIVE_MUTANT.set(Some(mutant));
        let mut seed = 0;
        while run(seed).await.is_ok() {
            seed += 1;
            assert!(seed < 200, "nobody misses {mutant:?}");
        }
        ACTIVE_MUTANT.set(None);
        assert_eq!(run(seed).await.err(), None, "seed {seed} fails with every rule");
    }
}
