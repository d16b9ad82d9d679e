//! Runs `quorate-sim`. Only that program aborts on real time or randomness, and a mutant applies to
//! a whole process.

use std::process::Command;

fn run<'a>(arguments: impl IntoIterator<Item = &'a str>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let output = command.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}", output.status);
}

pub fn run_regressions() {
    run(["regressions", "regressions"]);
}

/// Runs seeds on one thread. A failing plan is saved but not shrunk, which would take minutes.
pub fn run_campaign(name: &str, arguments: &str) {
    let out = format!("{}/sim-plans/{name}", env!("CARGO_TARGET_TMPDIR"));
    let fixed = ["run", "--jobs", "1", "--shrink-runs", "0", "--out", &out];
    run(fixed.into_iter().chain(arguments.split(' ')));
}

/// Searches for a mutant from `seed` on, so a seed that no longer finds it costs only time.
pub fn find_mutant(name: &str, seed: u64) {
    let name = name.replace('_', "-");
    run(format!("mutants --jobs 1 --seeds-max 100 --only {name} --from {seed}").split(' '));
}

/// Defines one test for each list of arguments of `quorate-sim run`.
macro_rules! campaigns {
    ($($name:ident: $arguments:literal,)*) => {$(
        #[test]
        fn $name() {
            $crate::program::run_campaign(stringify!($name), $arguments);
        }
    )*};
}
pub(crate) use campaigns;
