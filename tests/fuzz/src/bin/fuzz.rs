//! libFuzzer entry point for the target named by `QUORATE_FUZZ_TARGET`. `scripts/fuzz.sh` starts
//! it.

#![no_main]

use std::sync::LazyLock;

use quorate_fuzz::{FuzzTarget, TARGETS, find};

static TARGET: LazyLock<&'static FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("QUORATE_FUZZ_TARGET").unwrap_or_default();
    find(&name).unwrap_or_else(|| {
        let names: Vec<&str> = TARGETS.iter().map(|t| t.name).collect();
        eprintln!("QUORATE_FUZZ_TARGET must be one of {}", names.join(", "));
        std::process::exit(2);
    })
});

libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |bytes: &[u8]| (TARGET.run)(bytes));
