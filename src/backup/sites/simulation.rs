//! Seeded simulation of two repositories with outages. It checks ownership, and that each receives
//! the objects it has missed. It runs the real repository code on real files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Owner, Place, Sites};
use crate::mutant::{LEFT_OUT, Mutant};
use crate::{Error, Seal};

const STEPS: usize = 60;

struct World {
    dir: tempfile::TempDir,
    draw: StdRng,
    /// The unreachable repository. One is always reachable.
    away: Option<usize>,
}

fn text(error: Error) -> String {
    error.to_string()
}

fn must(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

impl World {
    fn new(seed: u64) -> Self {
        // Repositories fsync every write, which would dominate the run time on a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let world = Self { dir, draw: StdRng::seed_from_u64(seed), away: None };
        (0..2).for_each(|site| fs::create_dir(world.site(site)).unwrap());
        world
    }

    fn site(&self, site: usize) -> PathBuf {
        self.dir.path().join(site.to_string())
    }

    /// Opens the repositories as a new process would.
    fn sites(&self) -> Sites {
        let place = |n| Place { address: self.site(n).display().to_string(), ..Place::default() };
        Sites::open(&[0, 1].map(place), 1).unwrap()
    }

    fn there(&self) -> impl Iterator<Item = usize> {
        (0..2).filter(|site| self.away != Some(*site))
    }

    async fn set_away(&mut self, away: Option<usize>) {
        let gone = self.dir.path().join("gone");
        if let Some(site) = std::mem::replace(&mut self.away, away) {
            fs::rename(&gone, self.site(site)).unwrap();
        }
        if let Some(site) = away {
            fs::rename(self.site(site), &gone).unwrap();
        }
        // Longer than the backoff of a failed repository.
        tokio::time::advance(Duration::from_secs(100)).await;
    }

    async fn change(&mut self) {
        let away = Some(self.draw.random_range(0..3)).filter(|site| *site < 2);
        self.set_away(away).await;
    }

    /// Control planes take ownership from each other. Whenever a reachable repository knows of the
    /// last change, its owner can write, and no other control plane starts or continues to.
    async fn ownership(&mut self) -> Result<(), String> {
        let owner = |n: usize| Owner {
            cluster: "main".to_owned(),
            system: "7".to_owned(),
            control_plane: n.to_string(),
        };
        let mut writers = BTreeMap::from([(0, self.sites().claim(owner(0)).await.map_err(text)?)]);
        let (mut leader, mut knowing) = (0, BTreeSet::from([0, 1]));
        for _ in 0..STEPS {
            let n = self.draw.random_range(0..3);
            let is_known = self.there().any(|site| knowing.contains(&site));
            match self.draw.random_range(0..6) {
                0 if is_known && n != leader => {
                    writers.insert(n, self.sites().take_over(owner(n), 1).await.map_err(text)?);
                    (leader, knowing) = (n, self.there().collect());
                }
                1 | 2 if is_known => {
                    let claimed = self.sites().claim(owner(n)).await;
                    must(claimed.is_ok() == (n == leader), &format!("{n} claims: {claimed:?}"))?;
                }
                3 if is_known && writers.contains_key(&n) => {
                    let confirmed = writers[&n].confirm().await;
                    must(confirmed.is_ok() == (n == leader), &format!("{n} asks: {confirmed:?}"))?;
                }
                _ => self.change().await,
            }
        }
        Ok(())
    }

    /// Objects are written, damaged and removed. None is ever reported as missing. In the end each
    /// repository has all of them intact, and none that it had removed.
    async fn healing(&mut self) -> Result<(), String> {
        let (seal, mut sites, mut has_forgotten) = (Seal::new(&[7; 32]), self.sites(), false);
        let (mut live, mut removed) = (BTreeMap::<String, Vec<u8>>::new(), Vec::new());
        for step in 0..STEPS {
            let some = live.keys().nth(self.draw.random_range(0..=live.len())).cloned();
            match (self.draw.random_range(0..30), some) {
                (0..8, _) => {
                    let name = format!("pack/{step}");
                    let sealed = seal.close(&name, b"plain");
                    sites.create(&name, sealed.clone().into()).await.map_err(text)?;
                    live.insert(name, sealed);
                }
                (8..12, Some(name)) => {
                    must(!matches!(sites.read(&name).await, Ok(None)), "it is called missing")?;
                }
                (12..15, Some(name)) => {
                    // The removal returns an error if the unreachable repository still has the
                    // object.
                    drop(sites.remove(std::slice::from_ref(&name)).await);
                    removed.extend(self.there().map(|site| self.site(site).join(&name)));
                    live.remove(&name);
                }
                (15..18, Some(name)) if (0..2).all(|n| self.site(n).join(&name).exists()) => {
                    fs::write(self.site(0).join(&name), "rotten").unwrap();
                    sites.open_sealed(&seal, &name, 100).await.map_err(text)?;
                    sites.catch_up().await.map_err(text)?;
                }
                (18..20, _) => drop(sites.catch_up().await),
                (20, _) => (sites, has_forgotten) = (self.sites(), true),
                _ => self.change().await,
            }
        }
        self.set_away(None).await;
        if has_forgotten {
            sites.compare(|name| live.contains_key(name)).await.map_err(text)?;
        }
        sites.catch_up().await.map_err(text)?;
        for (name, content) in &live {
            let has = |site| fs::read(self.site(site).join(name)).is_ok_and(|is| is == *content);
            must((0..2).all(has), &format!("a site lacks {name}"))?;
        }
        must(removed.iter().all(|path| !path.exists()), "what was removed is back")
    }
}

async fn run(seed: u64) -> Result<(), String> {
    World::new(seed).ownership().await?;
    World::new(seed).healing().await
}

#[tokio::test(start_paused = true)]
async fn sites_have_one_owner_and_heal() {
    let seeds = std::env::var("SEEDS").map_or(60, |n| n.parse().expect("SEEDS is a number"));
    for seed in 0..seeds {
        run(seed).await.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[tokio::test(start_paused = true)]
async fn every_rule_is_missed_where_it_is_left_out() {
    use Mutant::*;
    let of_owners = [ForeignAdmitted, FirstSiteNamesOwner, AbsentSiteNotTold, OwnerNotConfirmed];
    let of_healing =
        [LackForgotten, NothingCompared, RemovedComesBack, DamageStays, ErrorIsMissing];
    for mutant in of_owners.into_iter().chain(of_healing) {
        LEFT_OUT.set(Some(mutant));
        let mut seed = 0;
        while run(seed).await.is_ok() {
            seed += 1;
            assert!(seed < 200, "nobody misses {mutant:?}");
        }
        LEFT_OUT.set(None);
        assert_eq!(run(seed).await.err(), None, "seed {seed} fails with every rule");
    }
}
