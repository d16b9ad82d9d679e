//! The layout of `hactl --help`, which groups the commands by task.

use std::fmt::Write as _;

use clap::Subcommand as _;

/// Headings of the command list, each with the names of its commands.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Monitor", &["status", "top", "history", "events", "logs", "clients"]),
    ("Troubleshoot", &["explain", "doctor", "report", "ps", "old-data"]),
    (
        "Operate",
        &[
            "switchover",
            "failover",
            "restart",
            "reload",
            "reinit",
            "upgrade",
            "pause",
            "resume",
            "operation",
        ],
    ),
    ("Connect", &["psql", "dsn", "proxy"]),
    ("Set up and configure", &["init", "config", "cluster", "member", "node", "access"]),
    ("Back up and restore PostgreSQL", &["backup", "restore"]),
    ("Recover the control plane", &["snapshot", "recover", "retire"]),
    ("Names from patronictl", &["list", "topology", "show-config", "edit-config"]),
    ("Other", &["completion", "version"]),
];

/// Returns clap's help template for `hactl`. clap itself can list commands under only one heading.
pub(crate) fn template() -> String {
    let hactl = crate::Command::augment_subcommands(clap::Command::new("hactl"));
    let (heading, literal) = (hactl.get_styles().get_header(), hactl.get_styles().get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| names.iter());
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut out = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    // Writing to a `String` cannot fail.
    for (title, names) in GROUPS {
        let _ = writeln!(out, "\n{heading}{title}:{heading:#}");
        for name in names {
            let about = hactl.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(out, "  {literal}{name:<width$}{literal:#}  {about}");
        }
    }
    out.push_str("\nRun `hactl COMMAND --help` for the options of a command.\n");
    let _ = write!(out, "\n{heading}Global options:{heading:#}\n{{options}}{{after-help}}");
    out
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let hactl = Cli::command();
        let visible = hactl.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_the_groups_within_100_columns() {
        let help = Cli::command().render_help().to_string();
        for part in
            ["Monitor:\n  status       Show", "Global options:\n", "--endpoint", "Exit codes:"]
        {
            assert!(help.contains(part), "{part}:\n{help}");
        }
        assert_eq!(help.lines().find(|line| line.chars().count() > 100), None);
    }
}
