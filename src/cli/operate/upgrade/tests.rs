use clap::Parser as _;

use super::*;
use crate::Cli;

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

fn passed_check() -> v1::UpgradeCheck {
    v1::UpgradeCheck {
        operation: 7,
        from_major: 15,
        to_major: 18,
        pause_ms: 4200,
        package_bytes: 3 << 20,
        ..Default::default()
    }
}

fn committed() -> v1::Upgrade {
    let committed_unix_ms = 86_400_000;
    v1::Upgrade {
        operation: 7,
        from_major: 15,
        to_major: 18,
        committed_unix_ms,
        ..Default::default()
    }
}

#[test]
fn options_of_different_actions_exclude_each_other() {
    let parses = |line: &str| {
        Cli::try_parse_from(format!("hactl upgrade {line}").split_whitespace()).is_ok()
    };
    for line in [
        "",
        "main",
        "main --to 18 --check --keep-back c --accept-slot-loss --max-pause 30s",
        "--back --dry-run",
        "--finish --yes",
    ] {
        assert!(parses(line), "{line}");
    }
    for line in [
        "--check",
        "--to 18.1",
        "--to 18 --back",
        "--to 18 --dry-run",
        "--back --check",
        "--back --finish",
        "--finish --check",
        "--finish --dry-run",
        "--finish --keep-back c",
    ] {
        assert!(!parses(line), "{line}");
    }
}

#[test]
fn a_check_shows_the_forecast_and_the_way_back() {
    let text = text::check(&passed_check());
    assert_contains(&text, &["15 to 18: no obstacles", "about 4.2 s", "3.0 MiB", "--keep-back"]);
    assert!(!text.contains("Obstacles:") && !text.contains("--back`"), "{text}");

    let failed = v1::UpgradeCheck {
        obstacles: names(&["a: first", "b: second\ndetail"]),
        warnings: names(&["unlogged"]),
        ending_sessions: names(&["app"]),
        recloned: names(&["d"]),
        way_back: names(&["c"]),
        pause_ms: 0,
        ..passed_check()
    };
    assert_contains(
        &text::check(&failed),
        &[
            "2 obstacles",
            "Obstacles:\n  - a: first\n  - b: second\n    detail\n",
            "Warnings:\n  - unlogged",
            "terminated:\n  - app",
            "the rehearsal did not finish",
            "Re-cloned members:  d",
            "old data on c",
        ],
    );
}

#[test]
fn the_result_and_exit_code_belong_to_the_own_operation() {
    let result = |id, state: v1::OperationState, obstacles: &[&str]| {
        let status = v1::GetUpgradeResponse {
            check: Some(v1::UpgradeCheck { obstacles: names(obstacles), ..passed_check() }),
            upgrade: Some(committed()),
            paused_ms: Some(3000),
            ..Default::default()
        };
        UpgradeResult::new(v1::Operation { id, state: state.into(), ..Default::default() }, status)
    };
    let code =
        |r: UpgradeResult| r.check_outcome(&WaitArgs::default()).err().map(|f| f.exit_code());
    use v1::OperationState::{Cancelled, Done, Failed, Running};
    assert_eq!(code(result(7, Done, &[])), None);
    assert_eq!(code(result(7, Failed, &["x"])), Some(1));
    assert_eq!(code(result(7, Cancelled, &[])), Some(1));
    assert_eq!(code(result(7, Running, &[])), Some(4));
    let other = result(6, Done, &["x"]);
    assert!(other.check.is_none() && other.upgrade.is_none() && other.paused_ms.is_none());
    assert_eq!(code(other), None);

    let json = serde_json::to_value(result(7, Done, &[])).unwrap();
    assert_eq!((json["state"].as_str(), json["paused_ms"].as_u64()), (Some("done"), Some(3000)));
    assert_eq!(json["check"]["pause_ms"], 4200);
}

#[test]
fn next_steps_name_what_is_left() {
    let linked = text::next_steps(&committed(), false);
    assert_contains(&linked, &["still being updated", "only a backup restores it"]);
    assert!(!linked.contains("--finish") && !linked.contains("base backup"), "{linked}");

    let kept = v1::Upgrade {
        finalized: true,
        remarks: names(&["reindex x"]),
        kept_back: "c".into(),
        way_back: names(&["c"]),
        late_members: names(&["d"]),
        ..committed()
    };
    assert_contains(
        &text::next_steps(&kept, true),
        &["updated.\n  - reindex x", "base backup", "automatically: d.", "c is kept", "--finish"],
    );
    let unreachable = v1::Upgrade { way_back: Vec::new(), ..kept.clone() };
    assert_contains(&text::next_steps(&unreachable, false), &["not possible now", "--finish"]);
    assert_contains(
        &text::revert_effects(&kept, &names(&["a", "b"])),
        &["SINCE 1970-01-02 00:00:00.000Z", "old data is on c", "Re-cloned members: a, b"],
    );
}

#[test]
fn the_status_shows_a_check_only_if_it_is_newer_than_the_upgrade() {
    let mut status =
        v1::GetUpgradeResponse { postgres_version: "15.4".into(), ..Default::default() };
    assert_contains(&text::status("main", &status), &["runs PostgreSQL 15.4", "--check"]);
    status.check = Some(passed_check());
    assert_contains(&text::status("main", &status), &["Last check (operation 7)"]);
    status.upgrade = Some(v1::Upgrade { reverted: true, ..committed() });
    let text = text::status("main", &status);
    assert!(text.ends_with("was reverted.") && !text.contains("Last check"), "{text}");
}

#[test]
fn a_loss_fails_the_command_unless_its_own_option_accepts_it() {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: UpgradeArgs,
    }
    let lost = v1::Upgrade { lost_slots: names(&["cdc"]), ..committed() };
    let passes = |option| {
        check_losses(&lost, &Line::parse_from(["upgrade", "--to=18", option]).args).is_ok()
    };
    assert!(passes("--accept-slot-loss") && !passes("--yes") && !passes("--accept-unlogged-loss"));
    assert_contains(&text::next_steps(&lost, false), &["Lost: replication slot cdc."]);
}
