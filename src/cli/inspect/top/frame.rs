//! Lays out one frame of `hactl top`, in the same order as the web UI: the control plane, the
//! clusters with the worst first, and one cluster in detail. Lines that do not fit are dropped from
//! the end.

use quorate_pb::{text, v1};

use super::actions::SHORTCUTS;
use crate::inspect::logs::sanitize;
use crate::inspect::status::{
    MemberLayout, cluster_lines, control_plane_line, members_table, without_member_prefix,
};
use crate::render::failover_text::{failover_phases, failover_title};
use crate::render::output::{age, wrap_lines};
use crate::render::table::{Screen, Tone, toned};

/// Maximum number of control plane health findings that `hactl top` shows.
const FINDINGS_MAX: usize = 3;
/// Minimum number of screen lines for the cluster list of `hactl top`.
const LIST_LINES_MIN: usize = 3;

#[derive(Debug, Clone, Default)]
pub(super) struct LatestStatus {
    /// The control plane's status, with the least healthy clusters first.
    pub(super) status: v1::Status,
    /// Why the displayed status did not come from the Raft leader; empty if it did.
    pub(super) problem: String,
}

impl LatestStatus {
    pub(super) fn cluster(&self, name: &str) -> Option<&v1::Cluster> {
        self.status.clusters.iter().find(|cluster| cluster.name == name)
    }
}

/// Returns the cluster names in display order.
pub(super) fn cluster_names(latest: &LatestStatus) -> Vec<String> {
    latest.status.clusters.iter().map(|cluster| cluster.name.clone()).collect()
}

/// All inputs needed to render one screen of `hactl top`.
pub(super) struct Frame<'a> {
    pub(super) latest: &'a LatestStatus,
    /// The cluster shown in detail. Falls back to the first if none has this name.
    pub(super) selected: &'a str,
    pub(super) help: bool,
    pub(super) width: usize,
    pub(super) height: usize,
}

impl Frame<'_> {
    /// Renders the frame as lines that fit the screen width.
    pub(super) fn lines(&self, colors: bool) -> Vec<String> {
        let status = &self.latest.status;
        let mut lines = LineBuffer { width: self.width, colors, all: Vec::new() };
        if !status.control_plane.is_empty() {
            lines.add(control_plane_line(status).trim_end(), Tone::Plain);
        }
        lines.add(&self.latest.problem, Tone::Bad);
        for found in status.findings.iter().take(FINDINGS_MAX) {
            lines.finding(found);
        }
        if self.help {
            self.add_key_help(&mut lines);
        } else {
            self.add_clusters(&mut lines);
        }
        let mut all = lines.all;
        all.truncate(self.height.saturating_sub(1));
        all.resize(self.height.saturating_sub(1), String::new());
        all.push(shortcut_bar(self.width));
        all
    }

    fn add_key_help(&self, lines: &mut LineBuffer) {
        lines.blank();
        for (key, _, _, what) in SHORTCUTS {
            lines.add(&format!("{key}  {what}"), Tone::Plain);
        }
        for (key, what) in
            [("up, down", "select a cluster"), ("?", "show or hide this help"), ("q", "quit")]
        {
            lines.add(&format!("{key}  {what}"), Tone::Plain);
        }
        lines.blank();
        lines.add(
            "Each key runs the hactl command that it prints. Changes are checked first and need \
             confirmation.",
            Tone::Plain,
        );
    }

    fn add_clusters(&self, lines: &mut LineBuffer) {
        let all = &self.latest.status.clusters;
        let Some(first) = all.first() else {
            if !self.latest.status.control_plane.is_empty() {
                lines.blank();
                lines.add("no clusters yet: see `hactl init --help`", Tone::Plain);
            }
            return;
        };
        let at = all.iter().position(|cluster| cluster.name == self.selected).unwrap_or(0);
        if all.len() > 1 {
            lines.blank();
            let list_height = LIST_LINES_MIN.max(self.height / 3).min(all.len());
            let from = (at + 1).saturating_sub(list_height);
            let wide = all.iter().map(|cluster| cluster.name.len()).max().unwrap_or(0);
            for (i, cluster) in all.iter().enumerate().skip(from).take(list_height) {
                let mark = if i == at { '>' } else { ' ' };
                let (tone, sentence) = health_summary(cluster);
                lines.row(&format!("{mark} {:<wide$}  {sentence}", cluster.name), tone);
            }
            if list_height < all.len() {
                lines.row(&format!("  {} of {} clusters", list_height, all.len()), Tone::Plain);
            }
        }
        let cluster = all.get(at).unwrap_or(first);
        lines.blank();
        self.add_cluster_detail(cluster, lines);
    }

    fn add_cluster_detail(&self, cluster: &v1::Cluster, lines: &mut LineBuffer) {
        let (tone, sentence) = health_summary(cluster);
        lines.add(&sentence, tone);
        for line in cluster_lines(cluster, self.latest.status.from_leader).lines() {
            lines.add(line, Tone::Plain);
        }
        if !cluster.members.is_empty() {
            lines.blank();
            let screen = Screen { width: Some(self.width), colors: lines.colors };
            let table = members_table(cluster, MemberLayout::default(), screen);
            lines.all.extend(table.lines().map(|line| truncate_line(line, self.width)));
        }
        for member in &cluster.members {
            let (actual, desired) = (member.role(), member.wanted());
            let has_desired_role =
                !matches!(desired, v1::MemberRole::Unspecified | v1::MemberRole::Unknown);
            if has_desired_role && actual != desired {
                let (actual, desired) = (role_name(actual), role_name(desired));
                lines.add(
                    &format!("{}: role is {actual}, changing to {desired}", member.name),
                    Tone::Changing,
                );
            }
        }
        let Some(summary) = &cluster.glance else { return };
        if !summary.findings.is_empty() {
            lines.blank();
        }
        summary.findings.iter().for_each(|found| lines.finding(found));
        if !summary.successors.is_empty() {
            lines.blank();
        }
        for successor in &summary.successors {
            let member = &successor.member;
            match successor.problems.as_slice() {
                _ if successor.next => {
                    lines.add(&format!("{member} would be the next primary"), Tone::Plain);
                }
                [] => lines.add(&format!("{member} is also a failover candidate"), Tone::Plain),
                problems => {
                    let text = format!("{member} cannot be promoted: {}", problems.join("; "));
                    lines.add(&text, Tone::Changing);
                }
            }
        }
        if !summary.takeovers.is_empty() {
            lines.blank();
        }
        for failover in &summary.takeovers {
            let ago = self.latest.status.at_unix_ms.saturating_sub(failover.begun_unix_ms);
            let phases = failover_phases(failover);
            let each: Vec<String> = phases.iter().map(|phase| age(phase.ms)).collect();
            let total = age(phases.iter().map(|phase| phase.ms).sum());
            let times =
                if each.len() > 1 { format!(" ({})", each.join(" + ")) } else { String::new() };
            lines.add(
                &format!("{} ago  {}; {total}{times}", age(ago), failover_title(failover)),
                if failover.active_ms.is_none() { Tone::Changing } else { Tone::Plain },
            );
        }
    }
}

fn role_name(role: v1::MemberRole) -> String {
    text::of::<v1::MemberRole>(role.into())
}

/// Returns a one-sentence summary of a cluster's health for `hactl top`, and its color. A Raft
/// leader of an older version sends a shorter summary.
fn health_summary(cluster: &v1::Cluster) -> (Tone, String) {
    let Some(summary) = &cluster.glance else { return (Tone::Plain, cluster.summary.clone()) };
    let tone = match summary.standing() {
        v1::Standing::Well => Tone::Good,
        v1::Standing::Weak | v1::Standing::Changing => Tone::Changing,
        v1::Standing::Stopped | v1::Standing::Unknown => Tone::Bad,
        v1::Standing::Unspecified => Tone::Plain,
    };
    (tone, summary.sentence.clone())
}

/// Returns the bottom line of `hactl top`, with as many keyboard shortcuts as fit. Help and quit
/// are always included.
fn shortcut_bar(width: usize) -> String {
    let last = "? help  q quit";
    let mut line = String::new();
    for (key, _, name, _) in SHORTCUTS {
        let next = format!("{key} {name}  ");
        if line.len() + next.len() + last.len() > width {
            break;
        }
        line.push_str(&next);
    }
    truncate_line(&(line + last), width)
}

/// Accumulates the lines of one screen of `hactl top`.
struct LineBuffer {
    width: usize,
    colors: bool,
    all: Vec<String>,
}

impl LineBuffer {
    /// Appends text to the screen, wrapping it if it is too wide. Empty text adds nothing.
    fn add(&mut self, text: &str, tone: Tone) {
        if text.is_empty() {
            return;
        }
        for line in wrap_lines(&sanitize(text), Some(self.width)).lines() {
            self.row(line, tone);
        }
    }

    /// Appends one line to the screen, truncating it if it is too wide.
    fn row(&mut self, text: &str, tone: Tone) {
        self.all.push(toned(&truncate_line(&sanitize(text), self.width), tone, self.colors));
    }

    fn finding(&mut self, found: &v1::Diagnosis) {
        let tone = match found.severity() {
            v1::Severity::Problem => Tone::Bad,
            _ => Tone::Changing,
        };
        let member = match found.member.as_str() {
            "" => String::new(),
            member => format!("{member}: "),
        };
        self.add(&format!("! {member}{}", without_member_prefix(&found.what, &found.member)), tone);
    }

    fn blank(&mut self) {
        self.all.push(String::new());
    }
}

/// Truncates a line to `width`. Color escape sequences have no width and are kept.
fn truncate_line(text: &str, width: usize) -> String {
    let (mut remaining, mut escape) = (width, false);
    let fits = |c: &char| {
        let is_visible = !escape && *c != '\x1b';
        escape = *c == '\x1b' || (escape && !c.is_ascii_alphabetic());
        let fits = !is_visible || remaining > 0;
        remaining -= usize::from(is_visible && remaining > 0);
        fits
    };
    text.chars().filter(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, standing: v1::Standing, sentence: &str) -> v1::Cluster {
        let member = |name: &str, role: v1::MemberRole| v1::Member {
            name: name.to_owned(),
            node: format!("n-{name}"),
            role: role.into(),
            reachability: v1::Reachability::Reporting.into(),
            streaming: role == v1::MemberRole::Standby,
            ..Default::default()
        };
        let failover = v1::Takeover {
            epoch: 3,
            from: "b".to_owned(),
            to: "a".to_owned(),
            reason: v1::CloseReason::Crashed.into(),
            begun_unix_ms: 40_000,
            granted_ms: Some(400),
            promoted_ms: Some(900),
            active_ms: Some(1000),
            ..Default::default()
        };
        let problems = vec!["its disk is full".to_owned()];
        let successors = vec![
            v1::Successor { member: "b".to_owned(), next: true, problems: vec![] },
            v1::Successor { member: "c".to_owned(), next: false, problems },
        ];
        v1::Cluster {
            name: name.to_owned(),
            epoch: 4,
            primary: "a".to_owned(),
            members: vec![
                member("a", v1::MemberRole::Primary),
                member("b", v1::MemberRole::Standby),
                member("c", v1::MemberRole::Standby),
            ],
            glance: Some(v1::Glance {
                sentence: sentence.to_owned(),
                standing: standing.into(),
                takeovers: vec![failover],
                successors,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn latest_status(clusters: Vec<v1::Cluster>) -> LatestStatus {
        let raft = v1::Raft { leader: "n1".to_owned(), term: 7, ..Default::default() };
        let status = v1::Status {
            control_plane: "demo".to_owned(),
            at_unix_ms: 100_000,
            raft: Some(raft),
            clusters,
            from_leader: true,
            ..Default::default()
        };
        LatestStatus { status, problem: String::new() }
    }

    fn render_frame(latest: &LatestStatus, selected: &str, width: usize, height: usize) -> String {
        let lines = Frame { latest, selected, help: false, width, height }.lines(false);
        assert_eq!(lines.len(), height);
        let wide = lines.iter().find(|line| line.chars().count() > width);
        assert_eq!(wide, None, "{width}x{height}:\n{}", lines.join("\n"));
        lines.join("\n")
    }

    #[test]
    fn single_cluster_is_shown_in_detail() {
        let healthy = cluster("main", v1::Standing::Well, "a takes writes; two standbys confirm");
        let latest = latest_status(vec![healthy]);
        let text = render_frame(&latest, "", 100, 40);
        for part in [
            "demo",
            "Raft leader n1",
            "a takes writes; two standbys confirm",
            "MEMBER",
            "streaming",
            "b would be the next primary",
            "c cannot be promoted: its disk is full",
            "60 s ago  a replaced b as primary after timeline 3: PostgreSQL on b crashed; 1.0 s (0.4 s",
            "s switchover",
            "q quit",
        ] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
        for width in [20, 40, 60, 80, 200] {
            for height in [1, 2, 10, 24, 60] {
                assert!(
                    render_frame(&latest, "", width, height).contains("q quit"),
                    "{width}x{height}"
                );
            }
        }
    }

    #[test]
    fn long_cluster_list_shows_worst_first_and_scrolls() {
        let mut all = vec![cluster("bad", v1::Standing::Stopped, "nobody takes writes")];
        for i in 10..59 {
            all.push(cluster(&format!("c{i}"), v1::Standing::Well, "all is well"));
        }
        let latest = latest_status(all);
        let text = render_frame(&latest, "", 80, 24);
        assert!(text.contains("> bad  nobody takes writes") && text.contains("of 50 clusters"));
        let text = render_frame(&latest, "c58", 80, 24);
        assert!(text.contains("> c58  all is well") && !text.contains("bad"), "{text}");
        // If the selected cluster no longer exists, the first one is selected.
        assert!(render_frame(&latest, "gone", 80, 24).contains("> bad"));
    }

    #[test]
    fn missing_leader_or_cluster_is_reported() {
        let mut empty = latest_status(vec![]);
        assert!(render_frame(&empty, "", 80, 24).contains("no clusters yet"));
        empty.problem = "no leader answers\x1b[2J".to_owned();
        let text = render_frame(&empty, "", 80, 24);
        assert!(text.contains("no leader answers?[2J"), "{text}");
        assert!(render_frame(&LatestStatus::default(), "", 80, 24).trim_end().ends_with("q quit"));
        let old = v1::Cluster { summary: "a is primary".to_owned(), ..Default::default() };
        assert!(render_frame(&latest_status(vec![old]), "", 80, 24).contains("a is primary"));
    }

    #[test]
    fn truncation_keeps_color_sequences() {
        assert_eq!(truncate_line("\x1b[32mprimary\x1b[39m a", 3), "\x1b[32mpri\x1b[39m");
        assert_eq!(truncate_line("äöü", 2), "äö");
    }

    #[test]
    fn renders_help_and_colors() {
        let latest =
            latest_status(vec![cluster("main", v1::Standing::Stopped, "nobody takes writes")]);
        let frame = |help| Frame { latest: &latest, selected: "", help, width: 80, height: 24 };
        assert!(frame(true).lines(false).join("\n").contains("switch over to a standby"));
        let colored = frame(false).lines(true).join("\n");
        assert!(colored.contains("\x1b[31mnobody takes writes\x1b[0m"), "{colored}");
    }
}
