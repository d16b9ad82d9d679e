//! Tests the guard with real processes. Every fencing guarantee is verified per process.
#![allow(clippy::disallowed_methods)] // tests of real processes wait in real time

mod fencing;
mod fencing_kinds;
mod harness;
mod lifecycle;
mod postgres;
mod proof;
