//! The rules of PostgreSQL that the model has, one test each.

mod commits;
mod ends;
mod lines;
mod tools;

use quorate_world::pg::{Harness, SyncNames};

/// A primary `a` with standbys, each of which has a slot; commits wait for nobody.
pub fn fleet(standbys: &[&str]) -> Harness {
    let mut harness = Harness::new();
    harness.initdb("a");
    harness.start("a", false).unwrap();
    for standby in standbys {
        harness.add_standby(standby, "a");
    }
    harness
}

/// The same; commits wait for `count` of the standbys.
pub fn synchronous_fleet(standbys: &[&str], count: usize) -> Harness {
    let mut harness = fleet(standbys);
    harness.synchronous("a", Some(SyncNames::any(count, standbys.iter().copied())));
    harness
}
