//! Output formats, terminal detection, and formatting of sizes, durations and timestamps.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::OnceLock;

use clap::ValueEnum;
use quorate_types::calendar;
use serde::Serialize;

use crate::failure::Failure;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Table,
    /// Machine-readable JSON.
    Json,
    /// YAML, readable by both programs and people.
    Yaml,
    /// TOML for `config show`; other commands print human-readable text.
    Toml,
}

impl Format {
    pub(crate) fn is_human_readable(self) -> bool {
        matches!(self, Self::Table | Self::Toml)
    }
}

/// Writes a line to standard output.
pub(crate) fn line(text: impl AsRef<str>) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", text.as_ref())?;
    Ok(out.flush()?)
}

/// Writes a message for the operator to standard error.
pub(crate) fn note(text: &str) -> Result<(), Failure> {
    Ok(write_note(text)?)
}

/// Writes a message for the operator to standard error like [`note`], but returns a plain I/O
/// error, for callers outside this crate.
pub(crate) fn write_note(text: &str) -> io::Result<()> {
    writeln!(io::stderr(), "{text}")
}

/// Prints `value` in `format`. Calls `table` to produce the human-readable form.
pub(crate) fn value<T: Serialize>(
    format: Format,
    value: &T,
    table: impl FnOnce() -> String,
) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Toml => {
            line(wrap_lines(table().trim_end(), terminal_width(&io::stdout())))
        }
        Format::Json => line(serde_json::to_string_pretty(value).map_err(io::Error::other)?),
        Format::Yaml => line(serde_yaml_ng::to_string(value).map_err(io::Error::other)?.trim_end()),
    }
}

/// Prints one value of a stream: one line of JSON, one YAML document, or the result of `text`.
pub(crate) fn item<T: Serialize>(
    format: Format,
    one: &T,
    text: impl FnOnce() -> String,
) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Toml => {
            line(wrap_lines(text().trim_end(), terminal_width(&io::stdout())))
        }
        Format::Json => line(serde_json::to_string(one).map_err(io::Error::other)?),
        Format::Yaml => {
            line("---")?;
            value(format, one, String::new)
        }
    }
}

/// When to use colors.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ColorMode {
    /// On a terminal, unless NO_COLOR is set or TERM is `dumb`.
    #[default]
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// Color mode from the command line. Set once, before anything is printed.
static COLOR_MODE: OnceLock<ColorMode> = OnceLock::new();

pub(crate) fn set_color_mode(when: ColorMode) {
    let _ = COLOR_MODE.set(when);
}

/// Checks whether colors may be used on standard output.
pub(crate) fn use_colors() -> bool {
    match COLOR_MODE.get().copied().unwrap_or_default() {
        ColorMode::Always => true,
        ColorMode::Never => false,
        ColorMode::Auto => {
            let no_color = std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty());
            stdout_is_interactive() && !no_color
        }
    }
}

/// Checks whether standard output is a terminal that can be redrawn.
pub(crate) fn stdout_is_interactive() -> bool {
    io::stdout().is_terminal() && supports_escapes()
}

/// Checks whether the terminal, if any, supports escape sequences.
pub(crate) fn supports_escapes() -> bool {
    std::env::var_os("TERM").is_none_or(|t| t != "dumb")
}

/// Returns the terminal width in columns, or `None` if `to` is not a terminal or its width is
/// unknown.
pub(crate) fn terminal_width(to: &impl AsFd) -> Option<usize> {
    let (terminal_size::Width(columns), _) = terminal_size::terminal_size_of(to)?;
    (columns > 0).then_some(usize::from(columns))
}

/// Wraps lines wider than the terminal at word boundaries and indents the continuation lines. A
/// word wider than the terminal is not split, so that it can be copied.
pub(crate) fn wrap_lines(text: &str, width: Option<usize>) -> String {
    let Some(width) = width else { return text.to_owned() };
    let mut out = String::with_capacity(text.len());
    for (i, line) in text.split('\n').enumerate() {
        if i > 0 {
            out.push('\n');
        }
        if visible_width(line) <= width {
            out.push_str(line);
            continue;
        }
        let indent = line.len() - line.trim_start().len() + 2;
        let mut column = 0;
        for (j, word) in line.split(' ').enumerate() {
            let word_width = visible_width(word);
            if j > 0 && column > indent && column + 1 + word_width > width {
                out.push('\n');
                out.extend(std::iter::repeat_n(' ', indent));
                column = indent;
            } else if j > 0 {
                out.push(' ');
                column += 1;
            }
            out.push_str(word);
            column += word_width;
        }
    }
    out
}

/// Counts the characters outside escape sequences.
fn visible_width(text: &str) -> usize {
    let (mut count, mut escape) = (0, false);
    for c in text.chars() {
        match (escape, c) {
            (false, '\x1b') => escape = true,
            (true, c) => escape = !c.is_ascii_alphabetic(),
            (false, _) => count += 1,
        }
    }
    count
}

/// Formats a count with a noun whose plural ends in "s": `1 problem`, `2 problems`.
pub(crate) fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Formats a size in bytes: `0 B`, `16.0 MiB`.
pub(crate) fn bytes(n: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let mut value = n as f64 / 1024.0;
    let mut unit = UNITS[0];
    for next in &UNITS[1..] {
        if value < 1023.95 {
            break;
        }
        value /= 1024.0;
        unit = next;
    }
    format!("{value:.1} {unit}")
}

/// Formats a duration: `0.2 s`, `12 s`, `3 min`, `5 h`, `2 d`.
pub(crate) fn age(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{:.1} s", ms as f64 / 1000.0),
        10_000..120_000 => format!("{} s", ms / 1000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} d", ms / 86_400_000),
    }
}

/// Formats a timestamp in UTC: `2026-11-22 01:45:07.250Z`.
pub(crate) fn time(unix_ms: u64) -> String {
    let (days, ms_of_day) = (unix_ms / 86_400_000, unix_ms % 86_400_000);
    let (year, month, day) = calendar::date(days);
    let (h, m, s, ms) =
        (ms_of_day / 3_600_000, ms_of_day / 60_000 % 60, ms_of_day / 1000 % 60, ms_of_day % 1000);
    format!("{year:04}-{month:02}-{day:02} {h:02}:{m:02}:{s:02}.{ms:03}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_units() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1024), "1.0 KiB");
        assert_eq!(bytes(16 << 20), "16.0 MiB");
        assert_eq!(bytes((1 << 20) - 1), "1.0 MiB");
        assert_eq!(bytes(u64::MAX), "16384.0 PiB");
        assert_eq!(age(230), "0.2 s");
        assert_eq!(age(61_000), "61 s");
        assert_eq!(age(3_600_000), "60 min");
        assert_eq!(age(u64::MAX / 2), "106751991167 d");
    }

    #[test]
    fn lines_wrap_at_word_boundaries() {
        let text = "cluster main: epoch 4, primary a\n  - one two three\nshort";
        assert_eq!(wrap_lines(text, None), text);
        assert_eq!(wrap_lines(text, Some(40)), text);
        let want = "cluster main: epoch\n  4, primary a\n  - one two three\nshort";
        assert_eq!(wrap_lines(text, Some(19)), want);
        assert_eq!(wrap_lines("  - one two three", Some(12)), "  - one two\n    three");
        assert_eq!(
            wrap_lines("see postgresql://a:1,b:2/x now", Some(10)),
            "see\n  postgresql://a:1,b:2/x\n  now"
        );
        assert_eq!(wrap_lines("\x1b[32mprimary\x1b[39m a", Some(9)), "\x1b[32mprimary\x1b[39m a");
    }

    #[test]
    fn times_are_utc() {
        assert_eq!(time(0), "1970-01-01 00:00:00.000Z");
        assert_eq!(time(951_782_400_000), "2000-02-29 00:00:00.000Z");
        assert_eq!(time(1_709_251_199_999), "2024-02-29 23:59:59.999Z");
        assert_eq!(time(4_107_542_400_000), "2100-03-01 00:00:00.000Z");
    }
}
