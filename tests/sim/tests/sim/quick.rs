//! The simulations of `make test`. Those of `gate` continue with the following seeds.

use crate::program::{campaigns, run_regressions};

#[test]
fn regressions() {
    run_regressions();
}

campaigns! {
    all: "--profile all --seeds 2 --verify",
    data_fast: "--profile data --seeds 2 --fast",
}
