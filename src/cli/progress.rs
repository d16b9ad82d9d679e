//! Progress display for long-running commands.
//!
//! On a terminal, one line with the elapsed time is redrawn in place. Otherwise each change is
//! printed on its own line, so that a log of it stays readable. Progress goes to standard error and
//! is omitted for machine-readable formats.
//!
//! A command that starts an operation calls [`super::follow::finish`], which handles progress. A
//! command that waits for anything else creates a [`Progress`], calls [`Progress::show`] on each
//! update, and drops it before printing its result.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::time::Instant;

use crate::output::{self, Format};

/// Minimum time before the same line is printed again.
const AGAIN: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// No output.
    Quiet,
    /// One line per change.
    Lines,
    /// One line of at most this many characters, redrawn in place.
    Rewritten(usize),
}

/// A progress indicator.
#[derive(Debug)]
pub(super) struct Progress<W: Write = io::Stderr> {
    to: W,
    form: Form,
    text: String,
    /// Recently printed lines and their times, so that a flapping state is not printed each time.
    said: BTreeMap<String, Instant>,
    began: Instant,
    /// Whether the terminal line holds text that must be cleared.
    drawn: bool,
}

impl Progress {
    /// Creates an indicator on standard error, in the style that suits the output format.
    pub(super) fn new(format: Format) -> Self {
        let terminal = io::stderr().is_terminal() && output::can_move();
        let form = match format {
            Format::Table | Format::Toml if terminal => {
                Form::Rewritten(output::width(&io::stderr()).unwrap_or(80))
            }
            Format::Table | Format::Toml => Form::Lines,
            Format::Json | Format::Yaml => Form::Quiet,
        };
        Self::of(io::stderr(), form)
    }
}

impl<W: Write> Progress<W> {
    fn of(to: W, form: Form) -> Self {
        let (text, said) = (String::new(), BTreeMap::new());
        Self { to, form, text, said, began: Instant::now(), drawn: false }
    }

    /// Shows the current state. Repeating the same text updates the elapsed time on a terminal and
    /// does nothing elsewhere. Write errors are ignored, because they must not abort the command.
    pub(super) fn show(&mut self, text: &str) {
        let changed = self.text != text;
        if changed {
            text.clone_into(&mut self.text);
        }
        let is_news = changed && self.is_news(text);
        let _ = match self.form {
            Form::Quiet => Ok(()),
            Form::Lines if is_news => writeln!(self.to, "{text}"),
            Form::Lines => Ok(()),
            Form::Rewritten(width) => self.draw(width),
        };
    }

    /// Records `text` as printed. Returns true unless it was printed recently.
    fn is_news(&mut self, text: &str) -> bool {
        let now = Instant::now();
        self.said.retain(|_, at| now.duration_since(*at) < AGAIN);
        self.said.insert(text.to_owned(), now).is_none()
    }

    /// Updates the elapsed time.
    pub(super) fn tick(&mut self) {
        if let (Form::Rewritten(width), false) = (self.form, self.text.is_empty()) {
            let _ = self.draw(width);
        }
    }

    /// Erases the line so that something else can be printed.
    pub(super) fn clear(&mut self) {
        if std::mem::take(&mut self.drawn) {
            let _ = write!(self.to, "\r\x1b[K").and_then(|()| self.to.flush());
        }
    }

    fn draw(&mut self, width: usize) -> io::Result<()> {
        let clock = format!(" {:.1} s", self.began.elapsed().as_secs_f64());
        // Leave the last column empty, because some terminals wrap otherwise.
        let room = width.saturating_sub(clock.len() + 1);
        let mut text = self.text.clone();
        if text.chars().count() > room {
            text = text.chars().take(room.saturating_sub(3)).collect::<String>() + "...";
        }
        self.drawn = true;
        write!(self.to, "\r\x1b[K{text}{clock}")?;
        self.to.flush()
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

    fn shown(form: Form, texts: &[&str]) -> String {
        let mut said = Vec::new();
        let mut progress = Progress::of(&mut said, form);
        texts.iter().for_each(|t| progress.show(t));
        progress.tick();
        drop(progress);
        String::from_utf8(said).unwrap()
    }

    #[test]
    fn a_pipe_gets_a_line_for_each_change() {
        assert_eq!(shown(Form::Lines, &["a", "a", "b"]), "a\nb\n");
        let loops = ["b starts", "b is down", "b starts", "b is down", "b starts", "b streams"];
        assert_eq!(shown(Form::Lines, &loops), "b starts\nb is down\nb streams\n");
        assert_eq!(shown(Form::Quiet, &["a", "b"]), "");
    }

    #[test]
    fn a_terminal_has_one_line_that_is_taken_away_and_never_wraps() {
        let text = shown(Form::Rewritten(20), &["promoting the standby b", "done"]);
        let lines: Vec<&str> = text.split("\r\x1b[K").collect();
        let [first, long, done, again, last] = lines.as_slice() else { panic!("{lines:?}") };
        assert_eq!((*first, *last), ("", ""));
        assert!(long.starts_with("promoting") && long.contains("... "), "{long}");
        assert!(long.chars().count() < 20, "{long}");
        assert!(done.starts_with("done ") && again.starts_with("done "), "{lines:?}");
        assert!(!text.contains('\n'), "{text:?}");
        assert_eq!(shown(Form::Rewritten(20), &[]), "");
    }
}
