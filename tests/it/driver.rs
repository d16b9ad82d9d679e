//! Direct tests of the PostgreSQL driver, with real servers that each run under their own guard.
#![allow(clippy::disallowed_methods)] // tests of real processes wait in real time

mod archive;
mod causes;
mod disks;
mod first_segment;
mod full;
mod harness;
mod left;
mod life;
mod readiness;
mod returns;
mod sessions;
mod settings;
mod slots;
mod stops;
mod trouble;
mod upkeep;
