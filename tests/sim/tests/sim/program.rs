//! Runs `quorate-sim`. Only that program aborts on real time or randomness, and a mutant applies to
//! a whole process.

use std::process::Command;

/// Environment variable that makes each campaign run all of its seeds.
const FULL_VARIABLE: &str = "QUORATE_SIM_FULL";

fn run<'a>(arguments: impl IntoIterator<Item = &'a str>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let output = command.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}", output.status);
}

pub fn run_plans(directory: &str) {
    run(["regressions", directory]);
}

/// Runs the seeds from `first` to `last` on one thread, and applies `--verify` only to the first. A
/// full campaign continues to `full_last`, and applies it to all.
pub fn run_campaign(name: &str, arguments: &str, [first, last, full_last]: [u64; 3]) {
    let out = format!("{}/sim-plans/{name}", env!("CARGO_TARGET_TMPDIR"));
    let run_seeds = |arguments: &str, from: u64, to: u64| {
        let seeds = to + 1 - from;
        // Shrinking a failing plan would take minutes.
        let all = format!("run --jobs 1 --shrink-runs 0 --from {from} --seeds {seeds} {arguments}");
        run(all.split(' ').chain(["--out", &out]));
    };
    if std::env::var_os(FULL_VARIABLE).is_some() {
        return run_seeds(arguments, first, full_last);
    }
    run_seeds(arguments, first, first);
    if last > first {
        run_seeds(&arguments.replace(" --verify", ""), first + 1, last);
    }
}

/// Searches for a mutant from `seed` on, so a seed that no longer finds it costs only time.
pub fn find_mutant(name: &str, seed: u64) {
    let name = name.replace('_', "-");
    run(format!("mutants --jobs 1 --seeds-max 100 --only {name} --from {seed}").split(' '));
}

/// Defines one test for each list of arguments of `quorate-sim run`, with the seeds of
/// [`run_campaign`].
macro_rules! campaigns {
    ($($name:ident: $arguments:literal $seeds:tt,)*) => {$(
        #[test]
        fn $name() {
            $crate::program::run_campaign(stringify!($name), $arguments, $seeds);
        }
    )*};
}
pub(crate) use campaigns;
