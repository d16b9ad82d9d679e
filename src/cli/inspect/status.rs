//! `hactl status`: an overview of the control plane, its clusters and their members.

use clap::Args;
use quorate_pb::{text, v1};
use v1::{MemberRole, Reachability};

use crate::CommandContext;
use crate::failure::{Failure, UNREACHABLE};
use crate::inspect::topology::{replication_tree, tree_label};
use crate::operate::operation::format_operation;
use crate::render::failover_text::close_reason_text;
use crate::render::output::{self, Format, age, bytes, time};
use crate::render::table::{CellText, Column, Screen, Tone, render};
use crate::target::ClusterArg;

/// Arguments of `hactl status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    layout: MemberLayout,
}

impl StatusArgs {
    pub(crate) fn with_topology(mut self) -> Self {
        self.layout.topology = true;
        self
    }
}

/// How the member table is laid out.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct MemberLayout {
    /// Show the members as a replication tree
    #[arg(long)]
    pub(crate) topology: bool,
    /// Always show the columns NODE, FENCING and TAGS, even if their values are all defaults
    #[arg(long, visible_alias = "extended")]
    pub(crate) wide: bool,
}

pub(crate) async fn run(mut context: CommandContext, args: &StatusArgs) -> Result<(), Failure> {
    let cluster = context.cluster.clone().unwrap_or_default();
    if args.watch {
        return watch(context, &cluster, args.layout).await;
    }
    let (status, stale) = context.status(&cluster).await?;
    output::value(context.format, &status, || {
        render_status(&status, args.layout, Screen::stdout())
    })?;
    if stale {
        output::note(&context.controller_states.map(|o| o.note()).unwrap_or_default())?;
        return Err(Failure::AlreadyReported(UNREACHABLE));
    }
    Ok(())
}

/// Prints each status that the leader sends. Without a leader, prints a notice and retries.
async fn watch(
    mut context: CommandContext,
    cluster: &str,
    layout: MemberLayout,
) -> Result<(), Failure> {
    let request = v1::WatchStatusRequest {
        cluster: cluster.to_owned(),
        from_leader: true,
        heartbeat_ms: 2000,
        glance: false,
    };
    let clear = context.format == Format::Table && output::stdout_is_interactive();
    let mut notified = false;
    loop {
        let opened = context
            .client
            .read(|mut c| {
                let request = request.clone();
                async move { c.watch_status(request).await }
            })
            .await;
        let mut stream = match opened {
            Ok(stream) => stream,
            Err(quorate_client::Error::NoLeader(_)) => {
                if !notified {
                    output::note("no Raft leader is reachable; retrying")?;
                    notified = true;
                }
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        // The stream ends when the leader is lost; the outer loop then finds the next one.
        while let Ok(Some(message)) = stream.message().await {
            notified = false;
            let Some(status) = message.status else { continue };
            // Skip an unchanged status, unless the screen is redrawn to update the ages.
            if message.heartbeat && !clear {
                continue;
            }
            if clear {
                output::line("\x1b[H\x1b[2J\x1b[3J")?;
            }
            output::item(context.format, &status, || {
                render_status(&status, layout, Screen::stdout())
            })?;
        }
        // The node that is tried first may have just stepped down.
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

/// Renders a status as text. The control plane comes last, so that its Raft leader is not mistaken
/// for a primary.
pub(crate) fn render_status(status: &v1::Status, layout: MemberLayout, screen: Screen) -> String {
    let mut out = String::new();
    for cluster in &status.clusters {
        out.push_str(&cluster_lines(cluster, status.from_leader));
        if !cluster.members.is_empty() {
            out.push('\n');
            out.push_str(&members_table(cluster, layout, screen));
        }
        for member in &cluster.members {
            for alarm in &member.alarms {
                let text = without_member_prefix(&alarm.text, &member.name);
                out.push_str(&format!("! {}: {}: {text}\n", member.name, alarm.code));
            }
            // The last report of an unreachable member may be long outdated.
            let ago = match (member.reachability(), member.report_age_ms) {
                (Reachability::Silent, Some(ms)) => format!(" (reported {} ago)", age(ms)),
                _ => String::new(),
            };
            for problem in &member.problems {
                let problem = without_member_prefix(problem, &member.name);
                out.push_str(&format!("! {}{ago}: {problem}\n", member.name));
            }
        }
        out.push('\n');
    }
    if status.clusters.is_empty() {
        out.push_str(
            "no clusters yet: one appears when a node with a [[member]] section registers\n\n",
        );
    }
    out + &control_plane_line(status)
}

/// Removes a leading `MEMBER: ` from a text that is shown after the member's name.
pub(crate) fn without_member_prefix<'a>(text: &'a str, member: &str) -> &'a str {
    text.strip_prefix(member).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(text)
}

pub(crate) fn control_plane_line(status: &v1::Status) -> String {
    let raft = status.raft.clone().unwrap_or_default();
    let leader = match raft.leader.as_str() {
        "" => "no Raft leader".to_owned(),
        name => format!("Raft leader {name}"),
    };
    let controllers: Vec<String> = raft
        .controllers
        .iter()
        .map(|c| {
            let zone = if c.zone.is_empty() { String::new() } else { format!(" in {}", c.zone) };
            match c.last_contact_ms {
                Some(ms) if ms >= 2000 => format!("{}{zone} (unreachable for {})", c.name, age(ms)),
                _ => format!("{}{zone}", c.name),
            }
        })
        .collect();
    let generation = match raft.generation {
        0 | 1 => String::new(),
        n => format!(", generation {n}"),
    };
    format!(
        "control plane {}: {leader}, term {}{generation}, controllers {}\n",
        status.control_plane,
        raft.term,
        controllers.join(", ")
    )
}

pub(crate) fn cluster_lines(cluster: &v1::Cluster, from_leader: bool) -> String {
    if cluster.standby.is_some() || cluster.phase() == v1::ClusterPhase::Following {
        let backups = cluster.backups.iter().map(|backups| format!("  {}\n", backups.summary));
        return format!(
            "cluster {}: {}\n{}{}",
            cluster.name,
            cluster.summary,
            source_lines(cluster),
            backups.collect::<String>()
        );
    }
    let primary = match cluster.primary.as_str() {
        "" => "NO PRIMARY".to_owned(),
        name => format!("primary {name}"),
    };
    let mut facts = vec![primary, format!("timeline {}", cluster.epoch)];
    if cluster.phase != i32::from(v1::ClusterPhase::Running) {
        facts.push(text::of::<v1::ClusterPhase>(cluster.phase));
    }
    match (cluster.lease_age_ms, &cluster.tenure) {
        (Some(ms), _) => facts.push(format!("lease renewed {} ago", age(ms))),
        (None, Some(t)) if from_leader && t.closed.is_none() && !cluster.primary.is_empty() => {
            facts.push("lease not renewed yet".to_owned());
        }
        _ => {}
    }
    facts.extend(failsafe_text(cluster));
    if cluster.sync_policy.as_ref().is_some_and(|p| p.early_takeover) {
        facts.push("early failover on".to_owned());
    }
    if cluster.sync_policy.as_ref().is_some_and(|p| p.failover_slots) {
        facts.push("failover slots on".to_owned());
    }
    let mut out = format!("cluster {}: {}\n", cluster.name, facts.join(", "));
    if let Some(t) = &cluster.tenure {
        out.push_str(&tenure_line(t, cluster));
    }
    out.push_str(&format!("  replication: {}\n", sync_text(cluster)));
    out.extend(zones_line(cluster));
    out.push_str(&source_lines(cluster));
    if let Some(change) = cluster.timing.as_ref().and_then(|timing| timing.change.as_ref()) {
        out.push_str(&format!("  {}\n", crate::config::timing::describe(change)));
    }
    if let Some(paused) = &cluster.paused {
        let until = match paused.until_unix_ms {
            0 => String::new(),
            at => format!(", until {}", time(at)),
        };
        let (by, at) = (&paused.by, time(paused.at_unix_ms));
        out.push_str(&format!(
            "  PAUSED by {by} since {at}{until}: automatic failover is disabled\n"
        ));
    }
    if let Some(backups) = &cluster.backups {
        out.push_str(&format!("  {}\n", backups.summary));
    }
    for o in cluster.operation.iter().chain(&cluster.jobs).chain(&cluster.scheduled) {
        out.push_str(&format!("  {}, requested by {}\n", format_operation(o), o.requested_by));
    }
    out
}

/// Describes each server of the cluster's source, and what a cutover waits for.
fn source_lines(cluster: &v1::Cluster) -> String {
    let Some(source) = &cluster.source else { return String::new() };
    let servers = source.servers.iter().filter(|server| !server.address.is_empty()).map(|server| {
        let v1::SourceServer { address, error, timeline, lsn, .. } = server;
        let role = if server.is_primary { "primary" } else { "standby" };
        match error.is_empty() {
            true => format!("  source {address}: {role}, timeline {timeline}, LSN {lsn}\n"),
            false => format!("  source {address}: {error}\n"),
        }
    });
    let is_new = !cluster.summary.contains(&source.waiting_for);
    let permits = source
        .permits
        .iter()
        .map(|holder| format!("  unfinished `hactl cluster demote`: {holder}\n"));
    let withheld = source.withheld_members.iter().map(|name| {
        format!("  {name} gets no reads until it passes the checks of `hactl cluster follow`\n")
    });
    servers
        .chain(permits)
        .chain(withheld)
        .chain(is_new.then(|| format!("  {}\n", source.waiting_for)))
        .collect()
}

/// Says whether commits leave the primary's zone. Returns `None` for a cluster without zones.
fn zones_line(cluster: &v1::Cluster) -> Option<String> {
    let policy = cluster.sync_policy.as_ref()?;
    cluster.members.iter().find(|member| !member.zone.is_empty())?;
    let primary = cluster.members.iter().find(|member| member.name == cluster.primary)?;
    let commits = match policy.commits_leave_zone {
        true => format!("commits wait for a standby outside {}", primary.zone),
        false => "commits may exist in only one zone".to_owned(),
    };
    let preferred = match policy.preferred_zone.as_str() {
        "" => String::new(),
        zone => format!(", failover prefers {zone}"),
    };
    Some(format!("  zones: {commits}{preferred}\n"))
}

/// Describes for `hactl status` the state of failsafe mode, which keeps a primary running while no
/// controller responds. Returns `None` when it is off, the usual case.
fn failsafe_text(cluster: &v1::Cluster) -> Option<String> {
    match v1::Failsafe::try_from(cluster.failsafe).ok()? {
        v1::Failsafe::Armed => Some("failsafe armed".to_owned()),
        v1::Failsafe::Active => {
            Some("failsafe ACTIVE: no controller is renewing the primary's lease".to_owned())
        }
        v1::Failsafe::Pending => Some("failsafe enabled from the next promotion".to_owned()),
        v1::Failsafe::Off | v1::Failsafe::Unspecified => None,
    }
}

/// Checks whether an upgrade or its reversal pauses writes.
fn is_changing_version(cluster: &v1::Cluster) -> bool {
    cluster.upgrade_pause_limit_ms.is_some()
        || cluster.operation.as_ref().is_some_and(|o| o.kind() == v1::OperationKind::RevertUpgrade)
}

fn tenure_line(t: &v1::Tenure, cluster: &v1::Cluster) -> String {
    match &t.closed {
        _ if is_changing_version(cluster) => format!("  {}\n", cluster.summary),
        Some(closed) if closed.reason() == v1::CloseReason::Initial => {
            format!("  timeline {}: waiting for a promotion; run `hactl explain`\n", t.epoch)
        }
        Some(closed) => {
            let reason = close_reason_text(closed.reason(), &t.member);
            let proof = if t.stopped { "confirmed stopped" } else { "not confirmed stopped" };
            format!(
                "  timeline {} ended: {reason}; old primary {} is {proof}; run `hactl explain`\n",
                t.epoch, t.member
            )
        }
        // The replicated state says that this member accepts writes, but it no longer does.
        None if cluster.primary.is_empty() && t.stage() == v1::TenureStage::Active => {
            format!("  {}; run `hactl explain`\n", cluster.summary)
        }
        None if t.stage() == v1::TenureStage::Active => String::new(),
        None => {
            let stage = match t.stage() {
                v1::TenureStage::Promoted => "waiting for a synchronous standby",
                _ => "being promoted",
            };
            format!(
                "  timeline {}: {} is {stage} and does not accept writes yet\n",
                t.epoch, t.member
            )
        }
    }
}

fn sync_text(cluster: &v1::Cluster) -> String {
    let describe = |c: &v1::SyncConfig| match c.w {
        0 => "asynchronous".to_owned(),
        w => {
            let method = if c.first { "FIRST" } else { "ANY" };
            format!("synchronous {method} {w} ({})", c.members.join(", "))
        }
    };
    match cluster.syncs.as_slice() {
        [] => "not configured yet".to_owned(),
        [.., last] => {
            let all: Vec<String> = cluster.syncs.iter().map(describe).collect();
            let mut out = all.join(" -> ");
            // During a change, the primary may still use an older synchronous configuration.
            let reported = cluster.syncs.iter().rev().find_map(|c| Some((c.w, c.streaming?)));
            if let Some((w, streaming)) = reported.filter(|(w, _)| *w > 0) {
                out.push_str(&format!(", {streaming} streaming"));
                if streaming < w {
                    out.push_str(" (COMMITS ARE BLOCKED)");
                }
            }
            let policy = cluster.sync_policy.as_ref();
            let wanted = policy.filter(|p| p.mode() != v1::SyncMode::Async);
            if let Some(wanted) = wanted.map(|p| p.write_quorum).filter(|w| *w > last.w) {
                out.push_str(&format!(", write_quorum is {wanted}"));
            }
            out
        }
    }
}

const COLUMNS: [Column; 14] = [
    Column::new("MEMBER"),
    Column::new("ROLE"),
    Column::new("STATE").shrinkable(),
    Column::new("LAG").right(),
    Column::new("REPLAY LAG").right().optional(3),
    Column::new("SYNC").optional(1),
    Column::new("TL").right().optional(5),
    Column::new("LSN").right().optional(6),
    Column::new("NODE").optional(2),
    Column::new("ZONE").optional(1),
    Column::new("ADDRESS").optional(4),
    Column::new("FENCING").optional(7),
    Column::new("DISK FREE").right().optional(3),
    Column::new("TAGS").optional(2),
];

pub(crate) fn members_table(cluster: &v1::Cluster, layout: MemberLayout, screen: Screen) -> String {
    let order = match layout.topology {
        true => replication_tree(cluster),
        false => cluster.members.iter().map(|m| (0, m)).collect(),
    };
    let is_shown = |column: &Column| match column.title() {
        "ZONE" => cluster.members.iter().any(|member| !member.zone.is_empty()),
        _ => layout.wide || is_informative(column, &cluster.members),
    };
    let row = |(depth, m): (usize, &v1::Member)| -> Vec<CellText> {
        let cells = member_row(cluster, m, tree_label(depth, &m.name));
        cells
            .into_iter()
            .zip(&COLUMNS)
            .filter(|(_, column)| is_shown(column))
            .map(|(cell, _)| cell)
            .collect()
    };
    let rows: Vec<Vec<CellText>> = order.into_iter().map(row).collect();
    let columns: Vec<Column> = COLUMNS.into_iter().filter(|column| is_shown(column)).collect();
    render(&columns, &rows, screen)
}

/// Checks whether a column of the `hactl status` member table has a non-default value. Omitting the
/// columns that have none lets the usual table fit into 100 characters.
fn is_informative(column: &Column, members: &[v1::Member]) -> bool {
    members.iter().any(|member| match column.title() {
        "NODE" => member.node != member.name,
        "FENCING" => member.fencing() == v1::Fencing::BestEffort,
        "TAGS" => tags_text(member) != "-",
        _ => true,
    })
}

fn member_row(cluster: &v1::Cluster, member: &v1::Member, name: String) -> Vec<CellText> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let dash_if_empty = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let sync = match (member.synchronous, member.counts) {
        _ if member.nofailover => "no (nofailover)",
        _ if cluster.primary == member.name => "-",
        (true, false) if member.reachability() == Reachability::Reporting => "yes, catching up",
        (true, _) => "yes",
        (false, _) => "no",
    };
    vec![
        name.into(),
        CellText::toned(text::of::<MemberRole>(member.role), role_tone(member.role())),
        state_cell(cluster, member),
        or_dash(member.following.map(|f| age(f.lag_ms)).or(member.lag_bytes.map(bytes))).into(),
        or_dash(member.replay_lag_bytes.map(bytes)).into(),
        sync.into(),
        or_dash((member.epoch > 0).then(|| member.epoch.to_string())).into(),
        dash_if_empty(&member.flush_lsn).into(),
        member.node.clone().into(),
        dash_if_empty(&member.zone).into(),
        member.address.clone().into(),
        fencing_cell(member.fencing()),
        free_space_cell(member),
        tags_text(member).into(),
    ]
}

/// Returns the free disk space on the fuller of the member's file systems.
fn free_space_cell(member: &v1::Member) -> CellText {
    let spaces = [&member.data_space, &member.wal_space].into_iter().flatten();
    let Some(space) = spaces.max_by_key(|s| s.level) else { return "-".into() };
    let text = bytes(space.free_bytes);
    match space.level() {
        v1::SpaceLevel::Critical => CellText::toned(text, Tone::Bad),
        v1::SpaceLevel::Low => CellText::toned(text, Tone::Changing),
        _ => text.into(),
    }
}

fn tags_text(member: &v1::Member) -> String {
    let Some(tags) = &member.tags else { return "-".to_owned() };
    let mut out: Vec<String> = Vec::new();
    let flags = [
        (member.drained, "drained"),
        (member.shutting_down, "shutting down"),
        (tags.nofailover, "nofailover"),
        (tags.nosync, "nosync"),
        (tags.noloadbalance, "noloadbalance"),
        (tags.clonefrom, "clonefrom"),
    ];
    out.extend(flags.iter().filter(|(set, _)| *set).map(|(_, name)| (*name).to_owned()));
    if !tags.replicatefrom.is_empty() {
        let now = if member.upstream == tags.replicatefrom { "" } else { " (inactive)" };
        out.push(format!("replicatefrom {}{now}", tags.replicatefrom));
    }
    if tags.delay_ms > 0 {
        out.push(format!("delay {}", age(tags.delay_ms)));
    }
    if member.priority != 0 {
        out.push(format!("priority {}", member.priority));
    }
    let is_plain = |c: char| c.is_alphanumeric() || "_-.:/".contains(c);
    out.extend(tags.custom.iter().map(|(name, value)| match value.chars().all(is_plain) {
        true => format!("{name}={value}"),
        false => format!("{name}={value:?}"),
    }));
    if out.is_empty() { "-".to_owned() } else { out.join(", ") }
}

fn fencing_cell(fencing: v1::Fencing) -> CellText {
    match fencing {
        v1::Fencing::BestEffort => CellText::toned("best-effort", Tone::Bad),
        v1::Fencing::Unknown | v1::Fencing::Unspecified => "-".into(),
        other => text::of::<v1::Fencing>(other.into()).into(),
    }
}

fn role_tone(role: MemberRole) -> Tone {
    match role {
        MemberRole::Primary => Tone::Good,
        MemberRole::Standby => Tone::Plain,
        MemberRole::Unknown | MemberRole::Down | MemberRole::Ending => Tone::Bad,
        _ => Tone::Changing,
    }
}

/// Describes a member's state in a few words.
fn state_cell(cluster: &v1::Cluster, member: &v1::Member) -> CellText {
    let report_age = || member.report_age_ms.map(age).unwrap_or_default();
    match member.reachability() {
        Reachability::Silent => {
            let last_role = text::of::<MemberRole>(member.last_role);
            return CellText::toned(
                format!("unreachable {}, was {last_role}", report_age()),
                Tone::Bad,
            );
        }
        Reachability::NeverHeard => return CellText::toned("never reported", Tone::Bad),
        Reachability::Awaited => {
            return CellText::toned("waiting for first report", Tone::Changing);
        }
        Reachability::Reporting => {}
        _ => return "-".into(),
    }
    if let Some(upgrade) = cluster.upgrade.as_ref().filter(|u| u.kept_back == member.name) {
        return CellText::toned(format!("kept back on {}", upgrade.from_major), Tone::Changing);
    }
    if member.former_data {
        return CellText::toned("changing version", Tone::Changing);
    }
    if let Some(copy) = &member.clone {
        let progress = match copy.total_bytes {
            0 => bytes(copy.done_bytes),
            total => format!("{}%", u128::from(copy.done_bytes) * 100 / u128::from(total)),
        };
        return CellText::toned(format!("{progress} from {}", copy.source), Tone::Changing);
    }
    if let Some(following) = member.following {
        return match (following.serves_reads, following.streaming) {
            (false, _) => CellText::toned("recovering, no reads", Tone::Changing),
            (true, true) => CellText::toned("streaming", Tone::Good),
            (true, false) => CellText::toned("in recovery", Tone::Good),
        };
    }
    match member.role() {
        MemberRole::Primary => CellText::toned("running", Tone::Good),
        _ if is_changing_version(cluster) && !member.streaming => {
            CellText::toned("changing version", Tone::Changing)
        }
        MemberRole::Standby if member.streaming => CellText::toned("streaming", Tone::Good),
        MemberRole::Standby if cluster.primary.is_empty() => "waiting for a primary".into(),
        MemberRole::Standby
            if member.replay_backlog.as_ref().is_some_and(|b| b.cause == "delay") =>
        {
            CellText::toned("delayed", Tone::Good)
        }
        MemberRole::Standby => CellText::toned("not streaming", Tone::Bad),
        MemberRole::Sealed => sealed_state_cell(cluster, member),
        _ => "-".into(),
    }
}

/// Builds the `hactl status` state cell of a sealed member. The cell says what the member is
/// waiting for, since not every sealed member can be promoted.
fn sealed_state_cell(cluster: &v1::Cluster, member: &v1::Member) -> CellText {
    let spaces = [&member.data_space, &member.wal_space];
    let full = spaces.into_iter().flatten().any(|s| s.level() == v1::SpaceLevel::Critical);
    let delayed = member.tags.as_ref().is_some_and(|tags| tags.delay_ms > 0);
    if full {
        CellText::toned("disk full, not promotable", Tone::Bad)
    } else if !member.counts {
        CellText::toned("data incomplete, not promotable", Tone::Bad)
    } else if !cluster.primary.is_empty() {
        "waiting to stream".into()
    } else if member.nofailover || delayed {
        "waiting for a primary".into()
    } else {
        "ready for failover".into()
    }
}
