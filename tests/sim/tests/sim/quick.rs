//! The simulations of `make test`. Those of `gate` continue with the following seeds.

use crate::program::{campaigns, run_plans};

#[test]
fn regressions() {
    run_plans("regressions");
}

campaigns! {
    all: "--profile all --verify" [1, 2, 2],
    data_fast: "--profile data --fast" [1, 2, 2],
}
