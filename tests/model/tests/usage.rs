//! Tests the model checker's usage errors.

use std::process::Command;

fn usage_error(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-model")).args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{args:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn scale_argument_is_required() {
    for args in [&[][..], &["--trace"], &["quick", "slow"]] {
        assert!(usage_error(args).starts_with("usage: quorate-model quick|full"), "{args:?}");
    }
}

#[test]
fn unknown_exploration_name_fails() {
    assert_eq!(usage_error(&["quick", "--only", "nothing"]), "no exploration matches this name\n");
}
