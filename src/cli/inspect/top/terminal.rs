//! Puts the terminal into raw mode on the alternate screen. The terminal is restored on every exit,
//! including a panic.

use std::io::{self, Write as _};
use std::sync::{Mutex, Once};

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use quorate_types::lock::MutexExt as _;

/// Switches to the alternate screen and hides the cursor.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// The original terminal settings, held while raw mode is active.
static SAVED_TERMIOS: Mutex<Option<Termios>> = Mutex::new(None);
static INSTALL_PANIC_HOOK: Once = Once::new();

/// The terminal in full-screen mode. Restores it on drop.
pub(super) struct AlternateScreen {
    drawn: Vec<String>,
}

impl AlternateScreen {
    pub(super) fn enter() -> io::Result<Self> {
        let mut screen = Self { drawn: Vec::new() };
        screen.resume()?;
        Ok(screen)
    }

    /// Enters full-screen mode again after [`AlternateScreen::leave`].
    pub(super) fn resume(&mut self) -> io::Result<()> {
        INSTALL_PANIC_HOOK.call_once(|| {
            let hook = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                // Restore first, or the panic message would not be visible.
                restore();
                hook(panic);
            }));
        });
        let original = tcgetattr(io::stdin())?;
        let mut raw = original.clone();
        cfmakeraw(&mut raw);
        tcsetattr(io::stdin(), SetArg::TCSADRAIN, &raw)?;
        *SAVED_TERMIOS.lock_unpoisoned() = Some(original);
        self.invalidate();
        write(ENTER_ALTERNATE_SCREEN)
    }

    /// Temporarily leaves full-screen mode and restores the terminal's original settings.
    pub(super) fn leave(&mut self) {
        restore();
    }

    /// Draws lines that already fit the screen. Only changed lines are written, in one write, to
    /// avoid flicker.
    pub(super) fn draw(&mut self, lines: &[String]) -> io::Result<()> {
        let mut out = String::new();
        for (at, line) in lines.iter().enumerate() {
            if self.drawn.get(at) != Some(line) {
                out.push_str(&format!("\x1b[{};1H\x1b[0m{line}\x1b[0m\x1b[K", at + 1));
            }
        }
        if self.drawn.len() != lines.len() {
            out.push_str("\x1b[J");
        }
        lines.clone_into(&mut self.drawn);
        if out.is_empty() { Ok(()) } else { write(&out) }
    }

    /// Forces a full redraw on the next draw.
    pub(super) fn invalidate(&mut self) {
        self.drawn.clear();
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        restore();
    }
}

fn restore() {
    let original = SAVED_TERMIOS.lock_unpoisoned().take();
    if let Some(original) = original {
        // There is nowhere to report a failure.
        let _ = write(LEAVE_ALTERNATE_SCREEN);
        let _ = tcsetattr(io::stdin(), SetArg::TCSADRAIN, &original);
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Returns the terminal size as columns and lines.
pub(super) fn size() -> (usize, usize) {
    let size = terminal_size::terminal_size_of(io::stdout());
    let (columns, lines) = size.map_or((80, 24), |(columns, lines)| (columns.0, lines.0));
    (usize::from(columns).max(1), usize::from(lines).max(1))
}
