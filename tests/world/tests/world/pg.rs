//! Tests of the simulated PostgreSQL, one for each rule that it models.

mod commits;
mod shutdown;
mod timelines;
mod tools;

use quorate_world::pg::{Harness, SyncNames};

/// Creates a primary `a` with asynchronous standbys, each with a slot.
pub fn async_cluster(standbys: &[&str]) -> Harness {
    let mut harness = Harness::new();
    harness.initdb("a");
    harness.start("a", false).unwrap();
    for standby in standbys {
        harness.add_standby(standby, "a");
    }
    harness
}

/// Creates a primary `a` whose commits wait for any `count` of its standbys.
pub fn sync_cluster(standbys: &[&str], count: usize) -> Harness {
    let mut harness = async_cluster(standbys);
    harness.set_synchronous_names("a", Some(SyncNames::any(count, standbys.iter().copied())));
    harness
}
