//! `hactl cluster follow`, `promote`, `demote` and `detach`: move the primary role between a cluster
//! and its source.
//!
//! The control plane decides when a side may accept writes. These commands do to the source what it
//! cannot. They keep no state, so running one again continues it.

mod archive;
mod checks;
mod collations;
mod command;
pub(crate) mod demote;
mod fence;
pub(crate) mod follow;
mod import;
mod manager;
pub(crate) mod patroni;
pub(crate) mod patroni_api;
mod permit;
pub(crate) mod promote;
mod quorate;
mod servers;
mod side;

use std::time::Duration;

use clap::Args;
use quorate_pb::v1;
use serde::Serialize;

use crate::CommandContext;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::render::output::{self, Format};
use side::CutoverSide;

/// Default time for each wait of a cutover during which clients are served.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Key of [`SourceKind`] in `SourceConfig.manager`.
const KIND_KEY: &str = "kind";

/// The manager that demotes and promotes a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceKind {
    Patroni,
    Quorate,
    Command,
}

impl SourceKind {
    fn name(self) -> &'static str {
        match self {
            Self::Patroni => "patroni",
            Self::Quorate => "quorate",
            Self::Command => "command",
        }
    }

    /// Returns `None` unless `hactl cluster follow` has set up the source.
    fn of(config: &v1::SourceConfig) -> Option<Self> {
        let name = config.manager.get(KIND_KEY)?;
        [Self::Patroni, Self::Quorate, Self::Command].into_iter().find(|kind| kind.name() == name)
    }
}

/// Options of a cutover in either direction.
#[derive(Debug, Args)]
struct CutoverOptions {
    /// A hactl.toml for the other Quorate control plane, with its endpoints and an admin token
    #[arg(long, value_name = "FILE")]
    source_config: Option<std::path::PathBuf>,
    /// A patroni.yml with the credentials of Patroni's REST API. Default: those that `hactl init`
    /// saved
    #[arg(long, value_name = "FILE")]
    patroni_config: Option<std::path::PathBuf>,
    /// Abort the cutover if writes have paused for this long
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = crate::parse_duration)]
    max_pause: Duration,
    /// Continue although the cutover empties unlogged tables
    #[arg(long)]
    discard_unlogged: bool,
    /// State that every unfinished `hactl cluster demote` has exited, with its --promote-command.
    /// One that continues would create a second primary
    #[arg(long, conflicts_with = "dry_run")]
    revoke_permits: bool,
}

impl CutoverOptions {
    fn timeout_ms(&self) -> u64 {
        u64::try_from(self.max_pause.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Returns the cluster and the kind of its source, or `None` for a cutover through a backup repository.
async fn find_source(
    context: &mut CommandContext,
    name: Option<&str>,
    node_file: &std::path::Path,
    options: &CutoverOptions,
    has_command: bool,
) -> Result<Option<(CutoverSide, SourceKind)>, Failure> {
    let members =
        quorate_config::Config::load(node_file).map(|node| node.members).unwrap_or_default();
    let local = members.first().filter(|first| members.iter().all(|m| m.cluster == first.cluster));
    let local = local.map(|member| member.cluster.to_string());
    let name = name.map(str::to_owned).or(context.cluster.clone()).or(local);
    let is_explicit = has_command || options.source_config.is_some();
    let mut side = match CutoverSide::open(context, name.as_deref()).await {
        // A cutover through a repository removes the cluster for a while.
        Err(
            Failure::Client(quorate_client::Error::Refused(_))
            | Failure::Refused { .. }
            | Failure::Usage(_),
        ) if !is_explicit => {
            return Ok(None);
        }
        side => side?,
    };
    if options.revoke_permits {
        permit::revoke_all(&mut side).await?;
    }
    let kind = SourceKind::of(&side.config());
    let misplaced =
        |what: &str| Err(Failure::Usage(format!("{what} does not apply to this cluster's source")));
    match (kind, &options.source_config) {
        _ if has_command && kind != Some(SourceKind::Command) => misplaced("a shell command"),
        (None | Some(SourceKind::Quorate), Some(_)) => Ok(Some((side, SourceKind::Quorate))),
        (_, Some(_)) => misplaced("--source-config"),
        (_, None) if side.config().uses_repository => Ok(None),
        (kind, None) => Ok(kind.map(|kind| (side, kind))),
    }
}

/// Output of the commands.
#[derive(Debug, Serialize)]
struct CutoverOutput<'a> {
    cluster: &'a str,
    /// The cluster's primary; empty if it has none.
    member: &'a str,
    source: v1::Source,
}

fn print_result(format: Format, side: &CutoverSide, text: &str) -> Result<(), Failure> {
    let (cluster, member) = (side.name(), side.status.primary.as_str());
    let result = CutoverOutput { cluster, member, source: side.source() };
    output::value(format, &result, || format!("cluster {cluster} {text}"))
}

/// Arguments of `hactl cluster detach`.
#[derive(Debug, Args)]
pub(crate) struct DetachArgs {
    /// Cluster name. Default: --cluster, or the only cluster
    name: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn detach(mut context: CommandContext, args: &DetachArgs) -> Result<(), Failure> {
    args.consent.require_promptable()?;
    let mut side = CutoverSide::open(&mut context, args.name.as_deref()).await?;
    if let Some(member) = side.status.members.iter().find(|member| side.is_sources(member)) {
        return Err(Failure::refused(
            format!("the data directory of {} still belongs to the source", member.name),
            format!("run `hactl cluster follow --take-over {}`, or remove the member", member.name),
        ));
    }
    let request = side.request(v1::SourceAction::Detach);
    side.send(v1::ChangeSourceRequest { dry_run: true, ..request.clone() }).await?;
    args.consent.ask("Detach the source? `hactl cluster demote` can no longer return to it.")?;
    side.send(request).await?;
    side.refresh().await?;
    print_result(context.format, &side, "no longer monitors its source or retains WAL for it")
}
