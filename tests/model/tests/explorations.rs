//! Runs the quick explorations, each group in its own process because a mutant applies to a whole
//! process.

use std::process::{Command, Output};

fn explore(group: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-model"));
    command.args(["quick", "--serial", "--group", group]).output().unwrap()
}

/// Defines one test for each group.
macro_rules! groups {
    ($($name:ident),*) => {
        pub const GROUPS: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                let output = crate::explore(&stringify!($name).replace('_', "-"));
                print!("{}", String::from_utf8_lossy(&output.stdout));
                assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            }
        )*
    };
}

mod quick {
    groups!(lease, data, timing, failsafe, upgrade, cutover);
}

mod gate {
    groups!(lease_mutants, data_mutants);
}

#[test]
fn every_group_has_a_test() {
    let message = String::from_utf8(explore("nothing").stderr).unwrap();
    let tested = [quick::GROUPS, gate::GROUPS].concat().join(", ").replace('_', "-");
    assert_eq!(message, format!("no group has this name; the groups are {tested}\n"));
}
