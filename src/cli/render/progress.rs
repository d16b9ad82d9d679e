//! Progress display for long-running commands.
//!
//! On a terminal, one line with the elapsed time is redrawn in place. Otherwise each change is
//! printed on its own line, so that a log of it stays readable. Progress goes to standard error and
//! is omitted for machine-readable formats.
//!
//! A command that starts an operation calls [`crate::operate::operation_wait::await_operation`],
//! which handles progress. A command that waits for anything else creates a [`Progress`], calls
//! [`Progress::show`] on each update, and drops it before printing its result.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::time::Instant;

use crate::render::output::{self, Format};

/// Minimum time before an identical progress line is printed again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgressStyle {
    /// Progress is not shown.
    Quiet,
    /// Each change of progress is printed on its own line.
    Lines,
    /// Progress is shown as one line of at most this many characters, redrawn in place.
    InPlace(usize),
}

/// A progress indicator.
#[derive(Debug)]
pub(crate) struct Progress<W: Write = io::Stderr> {
    writer: W,
    style: ProgressStyle,
    text: String,
    /// Recently printed progress lines and their times, so that a flapping state is not printed
    /// each time.
    printed: BTreeMap<String, Instant>,
    started: Instant,
    /// Whether the terminal line holds text that must be cleared.
    drawn: bool,
}

impl Progress {
    /// Creates a progress indicator on standard error, in the style that suits the output format.
    pub(crate) fn new(format: Format) -> Self {
        let terminal = io::stderr().is_terminal() && output::supports_escapes();
        let style = match format {
            Format::Table | Format::Toml if terminal => {
                ProgressStyle::InPlace(output::terminal_width(&io::stderr()).unwrap_or(80))
            }
            Format::Table | Format::Toml => ProgressStyle::Lines,
            Format::Json | Format::Yaml => ProgressStyle::Quiet,
        };
        Self::with_writer(io::stderr(), style)
    }
}

impl<W: Write> Progress<W> {
    fn with_writer(writer: W, style: ProgressStyle) -> Self {
        let (text, printed) = (String::new(), BTreeMap::new());
        Self { writer, style, text, printed, started: Instant::now(), drawn: false }
    }

    /// Shows `text` as the current progress. Repeating the same text updates the elapsed time on a
    /// terminal and does nothing elsewhere. Write errors are ignored, because they must not abort
    /// the command.
    pub(crate) fn show(&mut self, text: &str) {
        let changed = self.text != text;
        if changed {
            text.clone_into(&mut self.text);
        }
        let is_new = changed && self.mark_printed(text);
        let _ = match self.style {
            ProgressStyle::Quiet => Ok(()),
            ProgressStyle::Lines if is_new => writeln!(self.writer, "{text}"),
            ProgressStyle::Lines => Ok(()),
            ProgressStyle::InPlace(width) => self.draw(width),
        };
    }

    /// Records a progress line as printed. Returns true unless it was printed recently.
    fn mark_printed(&mut self, text: &str) -> bool {
        let now = Instant::now();
        self.printed.retain(|_, at| now.duration_since(*at) < REPEAT_INTERVAL);
        self.printed.insert(text.to_owned(), now).is_none()
    }

    /// Updates the elapsed time in the progress line.
    pub(crate) fn tick(&mut self) {
        if let (ProgressStyle::InPlace(width), false) = (self.style, self.text.is_empty()) {
            let _ = self.draw(width);
        }
    }

    /// Erases the progress line so that something else can be printed.
    pub(crate) fn clear(&mut self) {
        if std::mem::take(&mut self.drawn) {
            let _ = write!(self.writer, "\r\x1b[K").and_then(|()| self.writer.flush());
        }
    }

    fn draw(&mut self, width: usize) -> io::Result<()> {
        let clock = format!(" {:.1} s", self.started.elapsed().as_secs_f64());
        // Leave the last column empty, because some terminals wrap otherwise.
        let text_width = width.saturating_sub(clock.len() + 1);
        let mut text = self.text.clone();
        if text.chars().count() > text_width {
            text = text.chars().take(text_width.saturating_sub(3)).collect::<String>() + "...";
        }
        self.drawn = true;
        write!(self.writer, "\r\x1b[K{text}{clock}")?;
        self.writer.flush()
    }
}

impl<W: Write> Drop for Progress<W> {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_progress(style: ProgressStyle, texts: &[&str]) -> String {
        let mut printed = Vec::new();
        let mut progress = Progress::with_writer(&mut printed, style);
        texts.iter().for_each(|t| progress.show(t));
        progress.tick();
        drop(progress);
        String::from_utf8(printed).unwrap()
    }

    #[test]
    fn pipe_gets_one_line_per_change() {
        assert_eq!(render_progress(ProgressStyle::Lines, &["a", "a", "b"]), "a\nb\n");
        let loops = ["b starts", "b is down", "b starts", "b is down", "b starts", "b streams"];
        assert_eq!(
            render_progress(ProgressStyle::Lines, &loops),
            "b starts\nb is down\nb streams\n"
        );
        assert_eq!(render_progress(ProgressStyle::Quiet, &["a", "b"]), "");
    }

    #[test]
    fn terminal_line_is_cleared_and_never_wraps() {
        let text =
            render_progress(ProgressStyle::InPlace(20), &["promoting the standby b", "done"]);
        let lines: Vec<&str> = text.split("\r\x1b[K").collect();
        let [first, long, done, again, last] = lines.as_slice() else { panic!("{lines:?}") };
        assert_eq!((*first, *last), ("", ""));
        assert!(long.starts_with("promoting") && long.contains("... "), "{long}");
        assert!(long.chars().count() < 20, "{long}");
        assert!(done.starts_with("done ") && again.starts_with("done "), "{lines:?}");
        assert!(!text.contains('\n'), "{text:?}");
        assert_eq!(render_progress(ProgressStyle::InPlace(20), &[]), "");
    }
}
