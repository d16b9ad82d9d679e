//! Tests the model checker's usage errors. `make test` also runs the explorations with the binary
//! that cargo builds for these tests.

use std::process::Command;

fn refused(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-model")).args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{args:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_scale_is_needed() {
    for args in [&[][..], &["--trace"], &["quick", "slow"]] {
        assert!(refused(args).starts_with("usage: quorate-model quick|full"), "{args:?}");
    }
}

#[test]
fn an_exploration_that_does_not_exist_is_no_success() {
    assert_eq!(refused(&["quick", "--only", "nothing"]), "no exploration has such a name\n");
}
