//! Replays all checked-in fuzzer inputs: the seed corpus and the regressions.

// The fuzzer uses the real clock and file system.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};

use quorate_fuzz::{FuzzTarget, TARGETS};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn inputs(dir_name: &str, target: &FuzzTarget) -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir_name).join(target.name);
    let Ok(entries) = std::fs::read_dir(&dir) else { return Vec::new() };
    let mut files: Vec<PathBuf> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
    files.sort();
    files
}

#[test]
fn every_input_passes() {
    for target in TARGETS {
        let corpus = inputs("corpus", target);
        assert!(!corpus.is_empty(), "target {} has no seed inputs", target.name);
        for file in corpus.into_iter().chain(inputs("regressions", target)) {
            let bytes = std::fs::read(&file).unwrap();
            let outcome = std::panic::catch_unwind(|| (target.run)(&bytes));
            assert!(outcome.is_ok(), "target {} fails with {}", target.name, file.display());
        }
    }
}

/// Maximum time spent on one target.
const TIME_PER_TARGET: std::time::Duration = std::time::Duration::from_secs(2);

/// Mutates an input by changing, deleting or duplicating bytes, or by splicing in bytes from
/// another input.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], random_below: &mut impl FnMut(usize) -> usize) {
    for _ in 0..=random_below(4) {
        let at = random_below(bytes.len() + 1);
        let end = (at + 1 + random_below(16)).min(bytes.len());
        match random_below(5) {
            0 if at < bytes.len() => bytes[at] ^= 1 << random_below(8),
            1 if at < bytes.len() => {
                bytes[at] = [0, 1, 0x7F, 0x80, 0xFF, b'0', b'-'][random_below(7)]
            }
            2 => drop(bytes.drain(at.min(end)..end)),
            3 => {
                let again = bytes[at.min(end)..end].to_vec();
                bytes.splice(at..at, again);
            }
            _ => {
                let from = random_below(other.len() + 1);
                let upto = (from + 1 + random_below(64)).min(other.len());
                bytes.splice(at..at, other[from.min(upto)..upto].iter().copied());
            }
        }
    }
}

/// A brief version of `make fuzz` without coverage guidance. The sequence of inputs is fixed; the
/// time limit only determines how many run.
#[test]
fn mutated_inputs_pass() {
    for target in TARGETS {
        let files: Vec<_> = ["corpus", "regressions"]
            .iter()
            .flat_map(|dir_name| inputs(dir_name, target))
            .map(|file| std::fs::read(file).unwrap())
            .collect();
        let mut rng = StdRng::seed_from_u64(1);
        let mut random_below = |below: usize| rng.random_range(0..below.max(1));
        let started = std::time::Instant::now();
        let mut count = 0_u64;
        while started.elapsed() < TIME_PER_TARGET {
            let (one, two) = (random_below(files.len()), random_below(files.len()));
            let mut bytes = files[one].clone();
            mutate(&mut bytes, &files[two], &mut random_below);
            let outcome = std::panic::catch_unwind(|| (target.run)(&bytes));
            if outcome.is_err() {
                let at = std::env::temp_dir().join(format!("quorate-fuzz-{}", target.name));
                std::fs::write(&at, &bytes).unwrap();
                panic!("target {} fails with mutation {count}: {}", target.name, at.display());
            }
            count += 1;
        }
        println!("{}: {count} mutated inputs", target.name);
    }
}
