//! Tests of `hactl` output at several terminal widths.

mod arguments;
mod docs;

use clap::CommandFactory;

use super::inspect::status::{MemberLayout, render_status};
use super::render::table::Screen;
use super::*;

const UNLIMITED_WIDTH: Screen = Screen { width: None, colors: false };

fn member(name: &str, role: v1::MemberRole, lag: Option<u64>) -> v1::Member {
    v1::Member {
        name: name.to_owned(),
        node: format!("node-{name}"),
        address: format!("10.0.0.1{name}:5432"),
        role: role.into(),
        last_role: role.into(),
        reachability: v1::Reachability::Reporting.into(),
        report_age_ms: Some(120),
        epoch: 4,
        flush_lsn: "0/3000148".to_owned(),
        lag_bytes: lag,
        replay_lag_bytes: lag,
        streaming: lag.is_some(),
        synchronous: lag.is_some(),
        counts: true,
        fencing: v1::Fencing::PidNamespace.into(),
        ..Default::default()
    }
}

fn status() -> v1::Status {
    let mut unreachable = member("c", v1::MemberRole::Unknown, None);
    unreachable.reachability = v1::Reachability::Silent.into();
    unreachable.last_role = v1::MemberRole::Standby.into();
    unreachable.report_age_ms = Some(12_000);
    unreachable.synchronous = true;
    unreachable.problems = vec!["c: the disk is almost full".to_owned()];
    unreachable.alarms = vec![v1::Alarm {
        code: "space-low".to_owned(),
        subject: "/srv".to_owned(),
        text: "low disk space".to_owned(),
    }];
    let space = |free_bytes, level: v1::SpaceLevel| v1::Space {
        free_bytes,
        total_bytes: 1 << 40,
        level: level.into(),
    };
    unreachable.data_space = Some(space(30 << 20, v1::SpaceLevel::Critical));
    let mut primary = member("a", v1::MemberRole::Primary, None);
    primary.data_space = Some(space(300 << 30, v1::SpaceLevel::Enough));
    let mut tagged = member("b", v1::MemberRole::Standby, Some(1 << 20));
    tagged.tags = Some(v1::Tags { clonefrom: true, ..Default::default() });
    tagged.priority = 5;
    let mut copy = member("d", v1::MemberRole::Cloning, None);
    copy.clone = Some(v1::CloneProgress {
        source: "a".to_owned(),
        done_bytes: u64::MAX / 2,
        total_bytes: u64::MAX,
    });
    let sync = v1::SyncConfig {
        first: false,
        epoch: 4,
        w: 1,
        members: vec!["b".to_owned(), "c".to_owned()],
        streaming: Some(1),
        seq: 1,
    };
    let cluster = v1::Cluster {
        name: "main".to_owned(),
        phase: v1::ClusterPhase::Running.into(),
        epoch: 4,
        primary: "a".to_owned(),
        tenure: Some(v1::Tenure {
            epoch: 4,
            member: "a".to_owned(),
            stage: v1::TenureStage::Active.into(),
            ..Default::default()
        }),
        lease_age_ms: Some(230),
        syncs: vec![sync],
        sync_policy: Some(v1::SyncPolicy { write_quorum: 2, ..Default::default() }),
        members: vec![primary, tagged, unreachable, copy],
        ..Default::default()
    };
    let controller = |name: &str, last_contact_ms| v1::Controller {
        name: name.to_owned(),
        last_contact_ms,
        ..Default::default()
    };
    v1::Status {
        control_plane: "demo".to_owned(),
        from_leader: true,
        raft: Some(v1::Raft {
            generation: 1,
            term: 7,
            leader: "n1".to_owned(),
            controllers: vec![controller("n1", None), controller("n2", Some(65_000))],
            ..Default::default()
        }),
        clusters: vec![cluster],
        ..Default::default()
    }
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn status_output_matches_expected_text() {
    let text = render_status(&status(), MemberLayout::default(), UNLIMITED_WIDTH);
    let want = "\
cluster main: primary a, timeline 4, lease renewed 0.2 s ago
  replication: synchronous ANY 1 (b, c), 1 streaming, write_quorum is 2

MEMBER  ROLE     STATE                              LAG  REPLAY LAG  SYNC  TL        LSN  NODE    ADDRESS         DISK FREE  TAGS
a       primary  running                              -           -  -      4  0/3000148  node-a  10.0.0.1a:5432  300.0 GiB  -
b       standby  streaming                      1.0 MiB     1.0 MiB  yes    4  0/3000148  node-b  10.0.0.1b:5432          -  clonefrom, priority 5
c       unknown  unreachable 12 s, was standby        -           -  yes    4  0/3000148  node-c  10.0.0.1c:5432   30.0 MiB  -
d       cloning  49% from a                           -           -  no     4  0/3000148  node-d  10.0.0.1d:5432          -  -
! c: space-low: low disk space
! c (reported 12 s ago): the disk is almost full

control plane demo: Raft leader n1, term 7, controllers n1, n2 (unreachable for 65 s)
";
    assert_eq!(text, want, "\n{text}");
}

#[test]
fn healthy_status_fits_100_columns_and_wide_shows_every_column() {
    let mut status = status();
    let members = &mut status.clusters[0].members;
    members.truncate(2);
    members[1].tags = None;
    members.iter_mut().for_each(|member| member.node.clone_from(&member.name));
    let usual = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
    assert!(usual.lines().all(|line| line.chars().count() <= 100), "{usual}");
    let wide =
        render_status(&status, MemberLayout { topology: false, wide: true }, UNLIMITED_WIDTH);
    for column in ["NODE", "FENCING", "TAGS"] {
        assert!(wide.contains(column) && !usual.contains(column), "{column}:\n{usual}{wide}");
    }
    status.clusters[0].members[1].set_fencing(v1::Fencing::BestEffort);
    assert!(
        render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH).contains("best-effort")
    );
}

#[test]
fn failsafe_is_shown_unless_off() {
    let line = |failsafe: v1::Failsafe| {
        let mut status = status();
        status.clusters[0].failsafe = failsafe.into();
        let text = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
        text.lines().next().unwrap_or_default().to_owned()
    };
    assert!(!line(v1::Failsafe::Off).contains("failsafe"));
    assert!(line(v1::Failsafe::Armed).ends_with(", failsafe armed"));
    assert!(line(v1::Failsafe::Active).contains("failsafe ACTIVE"));
    assert!(line(v1::Failsafe::Pending).contains("failsafe enabled from the next promotion"));
}

#[test]
fn early_failover_is_shown_if_enabled() {
    let mut status = status();
    assert!(!render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH).contains("early"));
    status.clusters[0].sync_policy.as_mut().unwrap().early_takeover = true;
    let text = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
    assert!(text.lines().next().unwrap().ends_with(", early failover on"), "{text}");
}

#[test]
fn narrow_terminal_keeps_required_columns() {
    for width in [60, 80, 100] {
        let screen = Screen { width: Some(width), colors: false };
        let text = render_status(&status(), MemberLayout::default(), screen);
        let table: Vec<&str> = text.lines().skip(3).take(5).collect();
        assert!(table.iter().all(|l| l.chars().count() <= width), "{width}:\n{text}");
        for word in ["MEMBER", "primary", "streaming", "1.0 MiB", "unreachable 12 s, was standby"] {
            assert!(table.iter().any(|l| l.contains(word)), "{word} at {width}:\n{text}");
        }
    }
}

#[test]
fn very_narrow_terminal_wraps_cells() {
    let screen = Screen { width: Some(40), colors: false };
    let text = render_status(&status(), MemberLayout::default(), screen);
    let table: Vec<&str> = text.lines().skip(3).take_while(|l| !l.starts_with('!')).collect();
    assert!(table.iter().all(|l| l.chars().count() <= 40), "{text}");
    for word in ["MEMBER", "STATE", "LAG", "streaming", "unreachable", "was"] {
        assert!(table.iter().any(|l| l.contains(word)), "{word}:\n{text}");
    }
}

#[test]
fn topology_shows_replication_tree() {
    let mut status = status();
    status.clusters[0].members[3].upstream = "b".to_owned();
    let text =
        render_status(&status, MemberLayout { topology: true, wide: false }, UNLIMITED_WIDTH);
    let names: Vec<&str> = text.lines().skip(3).take(5).map(|l| l[..8].trim_end()).collect();
    assert_eq!(names, ["MEMBER", "a", "+ b", "  + d", "c"], "{text}");
}

#[test]
fn status_explains_missing_primary() {
    let mut status = status();
    let cluster = &mut status.clusters[0];
    cluster.primary.clear();
    cluster.syncs[0].streaming = Some(0);
    cluster.tenure.as_mut().unwrap().closed =
        Some(v1::Closed { reason: v1::CloseReason::LeaseLost.into(), at_unix_ms: 1 });
    cluster.operation = Some(v1::Operation {
        id: 9,
        kind: v1::OperationKind::Failover.into(),
        requested_by: "me@here".to_owned(),
        state: v1::OperationState::Running.into(),
        progress: "waiting for a member".to_owned(),
        ..Default::default()
    });
    let text = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
    for part in [
        "NO PRIMARY",
        "COMMITS ARE BLOCKED",
        "timeline 4 ended: a was unreachable; old primary a is not confirmed stopped; run `hactl explain`",
        "operation 9: failover, running: waiting for a member, requested by me@here",
    ] {
        assert!(text.contains(part), "{part}:\n{text}");
    }
}

#[test]
fn lost_primary_is_not_shown_as_open() {
    let mut status = status();
    let cluster = &mut status.clusters[0];
    cluster.primary.clear();
    cluster.summary =
        "no primary: a held epoch 4, and has not renewed its lease for 20 s".to_owned();
    let text = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
    assert!(text.contains("NO PRIMARY") && text.contains("  no primary: a held epoch 4"), "{text}");
}

#[test]
fn only_promotable_sealed_member_is_shown_as_ready() {
    let render_with = |change: fn(&mut v1::Member)| {
        let mut status = status();
        let cluster = &mut status.clusters[0];
        cluster.primary.clear();
        cluster.members[1].role = v1::MemberRole::Sealed.into();
        change(&mut cluster.members[1]);
        render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH)
    };
    assert!(render_with(|_| {}).contains("ready for failover"));
    let full = render_with(|m| {
        m.wal_space =
            Some(v1::Space { level: v1::SpaceLevel::Critical.into(), ..Default::default() });
    });
    assert!(full.contains("disk full, not promotable") && !full.contains("ready for"), "{full}");
    assert!(render_with(|m| m.counts = false).contains("data incomplete"));
}

#[test]
fn empty_status_and_history_have_placeholders() {
    let status = v1::Status { control_plane: "demo".to_owned(), ..Default::default() };
    let text = render_status(&status, MemberLayout::default(), UNLIMITED_WIDTH);
    assert!(text.contains("no Raft leader") && text.contains("no clusters yet"), "{text}");
    assert_eq!(crate::inspect::history::table(&[], UNLIMITED_WIDTH), "no events yet");
}

#[test]
fn explanations_and_history_are_readable() {
    let finding = v1::Finding {
        rule: "takeover.expiry".to_owned(),
        text: "the lease of a may still run: waiting 800 ms more".to_owned(),
        ..Default::default()
    };
    let response = v1::ExplainResponse {
        cluster: "main".to_owned(),
        summary: "no primary".to_owned(),
        findings: vec![finding],
        leader: "n1".to_owned(),
        ..Default::default()
    };
    let want = "cluster main: no primary (reported by Raft leader n1)\n\
                - the lease of a may still run: waiting 800 ms more (rule takeover.expiry)\n";
    assert_eq!(crate::inspect::explain::text(&response), want);

    let event = v1::Event {
        id: 12,
        at_unix_ms: 0,
        epoch: 4,
        text: "b is open for writes".to_owned(),
        kind: None,
        ..Default::default()
    };
    let want = "ID  TIME                      TL  EVENT\n\
                12  1970-01-01 00:00:00.000Z   4  b is open for writes\n";
    assert_eq!(crate::inspect::history::table(&[event], UNLIMITED_WIDTH), want);
}
