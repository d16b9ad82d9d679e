//! `hactl config`: shows and changes the cluster configuration.
//!
//! A change is parsed, compared with the current revision, confirmed, and then submitted on the
//! condition that this revision is still current.

pub(crate) mod document;
pub(crate) mod file;
pub(crate) mod local_node;
pub(crate) mod rollout;
pub(crate) mod settings;
pub(crate) mod timing;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_domain::spec::display_name;
use quorate_host::fs;
use quorate_pb::v1;
use toml::Table;

use crate::CommandContext;
use crate::config::file::{parse, read, with_end_marker};
use crate::config::rollout::wait_until_applied;
use crate::confirm::Consent;
use crate::failure::Failure;
use crate::operate::switchover::requested_by;
use crate::render::output::{self, Format, time};
use crate::render::table::{CellText, Column, Screen, render};
use crate::target::ClusterArg;
use document::{set, unset};

/// Arguments of `hactl config`.
#[derive(Debug, Args)]
pub(super) struct ConfigArgs {
    #[command(subcommand)]
    verb: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Show the cluster configuration, and the changes that are pending a restart
    Show(ShowArgs),
    /// Edit the cluster configuration in $VISUAL, $EDITOR or vi
    Edit(EditArgs),
    /// Set options, such as write_quorum=2, or PostgreSQL parameters, such as work_mem=64MB
    Set(SetArgs),
    /// Replace the whole cluster configuration with a file
    Apply(ApplyArgs),
    /// List recent revisions of the cluster configuration
    History(ClusterArg),
    /// Roll back to an earlier revision
    Rollback(RollbackArgs),
}

impl ConfigArgs {
    /// Returns the positional cluster argument, if the subcommand has one.
    pub(super) fn target(&self) -> Option<&ClusterArg> {
        match &self.verb {
            ConfigCommand::Show(args) => Some(&args.target),
            ConfigCommand::Edit(args) => Some(&args.target),
            ConfigCommand::Apply(args) => Some(&args.target),
            ConfigCommand::History(target) => Some(target),
            ConfigCommand::Set(_) | ConfigCommand::Rollback(_) => None,
        }
    }
}

#[derive(Debug, Args)]
struct EditArgs {
    #[command(flatten)]
    target: ClusterArg,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments of `hactl edit-config`, which follow those of `patronictl edit-config`.
#[derive(Debug, Args)]
pub(super) struct EditConfigArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// Set an option instead of opening an editor. May be given more than once
    #[arg(short, long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Set a PostgreSQL parameter instead of opening an editor. May be given more than once
    #[arg(short, long, value_name = "NAME=VALUE")]
    pg: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments of `hactl config show`.
#[derive(Debug, Args)]
pub(super) struct ShowArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    /// The revision to show. Default: the current one
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

/// Options of every command that changes the configuration.
#[derive(Debug, Args)]
struct ChangeArgs {
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    /// Skip the validation of parameters. PostgreSQL can still reject them
    #[arg(long)]
    no_validate: bool,
    /// Return as soon as the change is committed, before the members have applied it
    #[arg(long)]
    no_wait: bool,
    /// Allow removing the last hba rule. Password logins are then accepted from every address
    #[arg(long)]
    allow_empty_hba: bool,
}

#[derive(Debug, Args)]
struct SetArgs {
    /// The values to set. A list is written as in TOML: 'hba=["host all all all scram-sha-256"]'
    #[arg(value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// An option or parameter to reset to its default. May be given more than once
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
struct ApplyArgs {
    #[command(flatten)]
    target: ClusterArg,
    /// A file as `hactl config show` prints it, or - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
struct RollbackArgs {
    /// The revision number, from `hactl config history`
    revision: u64,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn run(mut context: CommandContext, args: &ConfigArgs) -> Result<(), Failure> {
    match &args.verb {
        ConfigCommand::Show(args) => show(context, args).await,
        ConfigCommand::History(_) => history(context).await,
        ConfigCommand::Set(args) => {
            set_options(context, &args.set, &args.unset, &args.change).await
        }
        ConfigCommand::Apply(args) => {
            let table = parse(&read(&args.file)?)?;
            let base = current_spec(&mut context).await?;
            change(context, base, table, &args.change).await
        }
        ConfigCommand::Edit(args) => edit_in_editor(context, &args.change).await,
        ConfigCommand::Rollback(args) => {
            let base = current_spec(&mut context).await?;
            let older = get_spec(&mut context, args.revision).await?;
            let table = document::from_response(&older)?;
            change(context, base, table, &args.change).await
        }
    }
}

pub(super) async fn edit_config(
    context: CommandContext,
    args: &EditConfigArgs,
) -> Result<(), Failure> {
    if args.set.is_empty() && args.pg.is_empty() {
        return edit_in_editor(context, &args.change).await;
    }
    let parameters = args.pg.iter().map(|assignment| format!("parameters.{assignment}"));
    let (assignments, resets) = split_resets(args.set.iter().cloned().chain(parameters));
    set_options(context, &assignments, &resets, &args.change).await
}

/// Splits the `KEY=VALUE` arguments of `hactl edit-config` into keys to set and keys to remove. As
/// in `patronictl`, an empty value or `null` removes the key.
fn split_resets(all: impl Iterator<Item = String>) -> (Vec<String>, Vec<String>) {
    let (mut assignments, mut resets) = (Vec::new(), Vec::new());
    for assignment in all {
        match assignment.split_once('=') {
            Some((key, "" | "null")) => resets.push(key.to_owned()),
            _ => assignments.push(assignment),
        }
    }
    (assignments, resets)
}

async fn set_options(
    mut context: CommandContext,
    assignments: &[String],
    resets: &[String],
    args: &ChangeArgs,
) -> Result<(), Failure> {
    if assignments.is_empty() && resets.is_empty() {
        let message = "nothing to set: give KEY=VALUE, or --unset KEY";
        return Err(Failure::Usage(message.to_owned()));
    }
    let base = current_spec(&mut context).await?;
    let mut table = document::from_response(&base)?;
    // Only the timing options that are named are sent, so that others can be derived from them.
    table.remove("timing");
    for key in resets {
        unset(&mut table, key)?;
    }
    for assignment in assignments {
        set(&mut table, assignment)?;
    }
    change(context, base, table, args).await
}

async fn edit_in_editor(mut context: CommandContext, args: &ChangeArgs) -> Result<(), Failure> {
    let base = current_spec(&mut context).await?;
    let before = with_end_marker(&document::text(&base, context.format)?);
    let after = edit(&before)?;
    if after == before {
        return output::note("no changes");
    }
    change(context, base, parse(&after)?, args).await
}

async fn current_spec(context: &mut CommandContext) -> Result<v1::GetSpecResponse, Failure> {
    get_spec(context, 0).await
}

async fn get_spec(
    context: &mut CommandContext,
    revision: u64,
) -> Result<v1::GetSpecResponse, Failure> {
    let request = v1::GetSpecRequest { cluster: context.cluster().await?, revision };
    let response = context.client.read(|mut c| {
        let request = request.clone();
        async move { c.get_spec(request).await }
    });
    Ok(response.await?)
}

pub(super) async fn show(mut context: CommandContext, args: &ShowArgs) -> Result<(), Failure> {
    let response = get_spec(&mut context, args.revision.unwrap_or(0)).await?;
    if matches!(context.format, Format::Json | Format::Yaml) {
        return output::value(context.format, &response, String::new);
    }
    let mut text = format!("# cluster {}, revision {}\n", response.cluster, response.revision);
    if response.revision == response.current_revision {
        for line in member_lines(&response) {
            text.push_str(&format!("# {line}\n"));
        }
    } else {
        text.push_str(&format!("# the current revision is {}\n", response.current_revision));
    }
    output::line(text + with_end_marker(&document::text(&response, context.format)?).trim_end())
}

/// Returns one line for each reason why a member has not fully applied the configuration.
fn member_lines(response: &v1::GetSpecResponse) -> Vec<String> {
    let mut lines: Vec<String> = response.timing_change.iter().map(timing::describe).collect();
    for m in &response.members {
        if let Some(refused) = &m.refused {
            lines.push(format!(
                "{}: PostgreSQL rejected revision {}: {}",
                m.member, refused.revision, refused.why
            ));
        } else if m.revision == 0 {
            lines.push(format!("{}: revision unknown", m.member));
        } else if m.revision != response.current_revision {
            lines.push(format!("{}: still on revision {}", m.member, m.revision));
        }
        for p in &m.pending_restart {
            // If another step must come first, the parameter is not yet waiting for a restart.
            let (waits, first) = match p.first.is_empty() {
                true => ("pending restart: ", String::new()),
                false => ("", format!("; {}", p.first)),
            };
            lines.push(format!(
                "{}: {waits}{} is {}, configured value is {}{first}",
                m.member, p.name, p.running, p.wanted
            ));
        }
    }
    lines
}

const COLUMNS: [Column; 4] = [
    Column::new("REVISION").right(),
    Column::new("TIME"),
    Column::new("BY"),
    Column::new("CHANGES").prose(),
];

async fn history(mut context: CommandContext) -> Result<(), Failure> {
    let request = v1::SpecHistoryRequest { cluster: context.cluster().await? };
    let response = context.client.read(|mut c| {
        let request = request.clone();
        async move { c.spec_history(request).await }
    });
    let response = response.await?;
    output::value(context.format, &response, || {
        let rows: Vec<Vec<CellText>> = response
            .revisions
            .iter()
            .map(|r| {
                let changes: Vec<String> = r.changes.iter().map(change_text).collect();
                let reason = (!r.why.is_empty()).then(|| format!("rolled back: {}", r.why));
                let parts: Vec<String> = reason.into_iter().chain(changes).collect();
                let at = if r.at_unix_ms == 0 { "-".to_owned() } else { time(r.at_unix_ms) };
                vec![
                    r.revision.to_string().into(),
                    at.into(),
                    r.requested_by.clone().into(),
                    parts.join("; ").into(),
                ]
            })
            .collect();
        render(&COLUMNS, &rows, Screen::stdout())
    })
}

fn change_text(c: &v1::SpecChange) -> String {
    let key = display_name(&c.key);
    match (&c.old, &c.new) {
        (Some(old), Some(new)) => format!("{key}: {old} -> {new}"),
        (None, Some(new)) => format!("{key}: {new} added"),
        (Some(old), None) => format!("{key}: {old} removed"),
        (None, None) => key.to_owned(),
    }
}

/// Validates a new cluster configuration, shows the diff, asks for confirmation, and submits the
/// change.
async fn change(
    mut context: CommandContext,
    base: v1::GetSpecResponse,
    mut table: Table,
    args: &ChangeArgs,
) -> Result<(), Failure> {
    if !args.dry_run {
        args.consent.require_promptable()?;
    }
    let members: BTreeSet<String> = base.members.iter().map(|m| m.member.clone()).collect();
    // The default depends on the release that created the cluster, so omitting it changes nothing.
    let failsafe = base.spec.as_ref().is_some_and(|current| current.failsafe);
    table.entry("failsafe").or_insert(toml::Value::Boolean(failsafe));
    let spec = document::read(table, &base.cluster, &members)?;
    if spec.timing.is_some() && base.spec.as_ref().is_none_or(|current| current.timing.is_none()) {
        return Err(Failure::refused(
            "the Quorate version on the Raft leader cannot change the lease timing",
            "upgrade all nodes first",
        ));
    }
    let has_rules = base.spec.as_ref().is_some_and(|current| !current.hba.is_empty());
    if has_rules && spec.hba.is_empty() && !args.allow_empty_hba {
        return Err(Failure::Usage(format!(
            "this change removes every hba rule of cluster {}, which would then accept password \
             logins from every address. Nothing was changed. Keep a rule, or add --allow-empty-hba",
            base.cluster
        )));
    }
    let request = v1::UpdateSpecRequest {
        cluster: base.cluster.clone(),
        expect_revision: base.current_revision,
        spec: Some(spec),
        dry_run: true,
        requested_by: requested_by(),
        no_validate: args.no_validate,
    };
    let checked = context.client.update_spec(request.clone()).await?;
    if checked.changes.is_empty() {
        return output::value(context.format, &checked, || "no changes".to_owned());
    }
    if args.dry_run {
        return output::value(context.format, &checked, || diff(&checked.changes));
    }
    if context.format.is_human_readable() || !args.consent.yes {
        output::note(&diff(&checked.changes))?;
    }
    let number = base.current_revision + 1;
    args.consent
        .ask(&format!("Apply these changes to cluster {} as revision {number}?", base.cluster))?;
    let request = v1::UpdateSpecRequest { dry_run: false, ..request };
    let updated = context.client.update_spec(request).await?;
    if !args.no_wait {
        wait_until_applied(&mut context, &base.cluster, updated.revision).await?;
        if updated.changes.iter().any(|change| change.key.starts_with("timing.")) {
            timing::wait_until_in_effect(&mut context, &base.cluster, updated.revision).await?;
        }
    }
    output::value(context.format, &updated, || {
        format!("cluster {} is now at revision {}", base.cluster, updated.revision)
    })
}

/// Formats changes to the cluster configuration as diff lines with `-` and `+`.
fn diff(changes: &[v1::SpecChange]) -> String {
    let mut out = String::new();
    for c in changes {
        let restart = if c.restart { "    # requires a PostgreSQL restart" } else { "" };
        if let Some(old) = &c.old {
            out.push_str(&format!("- {} = {old}\n", display_name(&c.key)));
        }
        if let Some(new) = &c.new {
            out.push_str(&format!("+ {} = {new}{restart}\n", display_name(&c.key)));
        }
    }
    out.trim_end().to_owned()
}

/// Opens `text` in the user's editor and returns the result.
fn edit(text: &str) -> Result<String, Failure> {
    let editor = ["VISUAL", "EDITOR"].iter().find_map(std::env::var_os).filter(|e| !e.is_empty());
    let editor = editor.unwrap_or_else(|| "vi".into());
    let dir = std::env::temp_dir();
    let path = dir.join(format!("hactl-{}-{}.toml", std::process::id(), unique_suffix()));
    let mut file = {
        // Use mode 0600, because hba rules can contain a password.
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?
    };
    file.write_all(text.as_bytes())?;
    drop(file);
    // The variable may contain arguments, so let the shell split it, as other tools do.
    let mut command = std::process::Command::new("/bin/sh");
    command.arg("-c").arg("$HACTL_EDITOR \"$1\"").arg("sh").arg(&path);
    let result = command.env("HACTL_EDITOR", &editor).status();
    let after = fs::read_own_to_string(&path);
    fs::remove_file(&path)?;
    match result {
        Ok(status) if status.success() => Ok(after?),
        Ok(status) => {
            Err(Failure::refused(format!("the editor failed ({status}); nothing was changed"), ""))
        }
        Err(e) => Err(Failure::refused(
            format!("could not run the editor: {e}"),
            "set the EDITOR environment variable",
        )),
    }
}

fn unique_suffix() -> u128 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |d| d.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_null_values_reset_an_option_as_in_patronictl() {
        let all = ["a=1", "b=", "c=null", "d=x="].map(str::to_owned);
        let (assignments, resets) = split_resets(all.into_iter());
        assert_eq!(assignments, ["a=1", "d=x="]);
        assert_eq!(resets, ["b", "c"]);
    }

    #[test]
    fn diff_marks_changes_that_need_restart() {
        let change = v1::SpecChange {
            key: "parameters.max_connections".into(),
            old: Some("100".into()),
            new: Some("200".into()),
            restart: true,
        };
        let text = diff(&[change]);
        assert!(text.starts_with("- parameters.max_connections = 100\n+ parameters."), "{text}");
        assert!(text.ends_with("# requires a PostgreSQL restart"), "{text}");
    }
}
