//! Renders a program's commands as Markdown, for `docs/reference/commands.md`.

use std::fmt::Write as _;

use clap::{Arg, Command};

use super::visible_subcommands;
use crate::failure::EXIT_CODES;

/// Renders the reference of a program on which [`Command::build`] was called.
pub(super) fn render(program: &Command) -> String {
    // Writing to a `String` cannot fail.
    let name = program.get_name();
    let mut out =
        format!("## {name}\n\n{}\n\n| Command | Description |\n|---|---|\n", about(program));
    for command in visible_subcommands(program) {
        let (word, summary) = (command.get_name(), command.get_about());
        let summary = cell(&summary.map(ToString::to_string).unwrap_or_default());
        let _ = writeln!(out, "| [{word}](#{name}-{word}) | {summary} |");
    }
    let globals = argument_table(program.get_arguments());
    if !globals.is_empty() {
        let _ = write!(out, "\n### Global options of {name}\n{globals}");
    }
    if name == "hactl" {
        out.push_str("\n### Exit codes\n\n| Code | Meaning |\n|---|---|\n");
        for (code, meaning) in EXIT_CODES {
            let _ = writeln!(out, "| {code} | {meaning} |");
        }
    }
    for command in visible_subcommands(program) {
        render_command(program, command, name, &mut out);
    }
    out
}

fn render_command(program: &Command, command: &Command, parent: &str, out: &mut String) {
    let path = format!("{parent} {}", command.get_name());
    let level = if parent.contains(' ') { "####" } else { "###" };
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let is_own = |arg: &&Arg| program.get_arguments().all(|global| global.get_id() != arg.get_id());
    let table = argument_table(command.get_arguments().filter(is_own));
    let (about, usage) = (about(command), usage.join("\n"));
    let _ = write!(out, "\n{level} {path}\n\n{about}\n\n```text\n{usage}\n```\n{table}");
    for subcommand in visible_subcommands(command) {
        render_command(program, subcommand, &path, out);
    }
}

fn about(command: &Command) -> String {
    let text = command.get_long_about().or(command.get_about());
    let text = text.map(ToString::to_string).unwrap_or_default();
    let sentence = |paragraph: &str| format!("{}.", paragraph.trim().trim_end_matches('.'));
    text.split("\n\n").map(sentence).collect::<Vec<_>>().join("\n\n")
}

/// Renders a table of arguments after a blank line. Empty if none of them is documented.
fn argument_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments
        .filter(|arg| !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version"))
        .map(|arg| format!("| {} | {} |\n", cell(&spellings(arg)), cell(&description(arg))))
        .collect();
    match rows.is_empty() {
        true => rows,
        false => format!("\n| Argument | Description |\n|---|---|\n{rows}"),
    }
}

/// Lists the ways to write an argument, each followed by the name of its value.
fn spellings(arg: &Arg) -> String {
    let value = match arg.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => arg.get_id().as_str().to_uppercase(),
    };
    if arg.is_positional() {
        return format!("`{value}`");
    }
    let value = if arg.get_action().takes_values() { format!(" {value}") } else { String::new() };
    let short = arg.get_short().map(|short| format!("`-{short}`"));
    let longs = arg.get_long_and_visible_aliases().unwrap_or_default();
    let longs = longs.iter().map(|long| format!("`--{long}{value}`"));
    short.into_iter().chain(longs).collect::<Vec<_>>().join(", ")
}

fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
    let mut sentences: Vec<String> = help.into_iter().collect();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<String> = values.iter().map(|v| format!("`{}`", v.get_name())).collect();
        if !values.is_empty() {
            sentences.push(format!("Values: {}", values.join(", ")));
        }
        let defaults = arg.get_default_values().iter();
        let defaults: Vec<String> = defaults.map(|v| format!("`{}`", v.display())).collect();
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            sentences.push(format!("Default: {}", defaults.join(", ")));
        }
    }
    sentences.extend(arg.get_env().map(|name| format!("Environment: `{}`", name.display())));
    if arg.is_required_set() {
        sentences.push("Required".to_owned());
    }
    let sentences = sentences.iter().map(|text| format!("{}.", text.trim_end_matches('.')));
    sentences.collect::<Vec<_>>().join(" ")
}

/// Makes text safe for one cell of a Markdown table.
fn cell(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn reference_has_commands_aliases_defaults_and_exit_codes() {
        let mut hactl = crate::Cli::command();
        hactl.build();
        let text = render(&hactl);
        for part in [
            "| [status](#hactl-status) |",
            "\n#### hactl backup list\n",
            "```text\nhactl switchover [OPTIONS] [CLUSTER]\n```",
            "| `--to MEMBER`, `--candidate MEMBER` |",
            "Values: `table`, `json`, `yaml`, `toml`. Default: `table`.",
            "Environment: `HACTL_CLUSTER`.",
            "`MEMBER\\|NODE`",
            "| 0 | Success |",
        ] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
        assert_eq!(text.matches("`--color WHEN`").count(), 1, "global options are listed once");
        assert!(!text.contains("hactl aside") && !text.contains("hactl manual"), "{text}");
    }
}
