//! Tests the guard with real processes. Every fencing guarantee is verified per process.
#![allow(clippy::disallowed_methods)] // tests of real processes wait in real time

mod fencing;
mod harness;
mod kinds;
mod life;
mod postgres;
mod proof;
