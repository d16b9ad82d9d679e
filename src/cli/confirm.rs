//! Confirmation prompts for dangerous commands.
//!
//! A command that interrupts, terminates or removes something uses this module in three steps:
//! 1. Its arguments include `#[command(flatten)] consent: Consent`, which adds `--yes`.
//! 2. It calls [`Consent::require_promptable`] before any request to the control plane. Without a
//!    terminal and without `--yes`, the command exits there with code 2 and a hint.
//! 3. Once it knows what would happen, it calls [`Consent::ask`], or [`Consent::ask_for_name`] if
//!    data would be lost, with a question that states the risk.
//!
//! Prompts go to standard error, so that standard output holds only the result.

use std::io::{self, BufRead, IsTerminal, Write};

use clap::Args;

use crate::failure::Failure;

/// The `--yes` option, which skips confirmation prompts. `patronictl` calls it `--force`.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct Consent {
    /// Do not ask for confirmation
    #[arg(short, long, visible_alias = "force")]
    pub(super) yes: bool,
}

impl Consent {
    /// Fails if a prompt would be needed and there is no terminal. A dry run does not prompt, so it
    /// does not call this.
    pub(super) fn require_promptable(&self) -> Result<(), Failure> {
        if self.yes || (io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Ok(());
        }
        Err(Failure::NoTerminal)
    }

    /// Asks whether to continue. Any answer except `y` and `yes` means no.
    pub(super) fn ask(&self, question: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        self.require_promptable()?;
        let answer = prompt_line(&format!("{question} [y/N] "), io::stdin().lock(), io::stderr())?;
        require_yes(matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes"))
    }

    /// Like [`Consent::ask`], for a command that has already waited for an operation. That wait
    /// has installed a handler for SIGINT, so Ctrl-C no longer terminates the process by default.
    pub(super) async fn ask_after_wait(self, question: String) -> Result<(), Failure> {
        let (sender, answer) = tokio::sync::oneshot::channel();
        // The runtime would wait for a blocking task at exit, but not for a thread.
        std::thread::spawn(move || sender.send(self.ask(&question)).is_ok());
        tokio::select! {
            answer = answer => answer.unwrap_or_else(|_| require_yes(false)),
            _ = tokio::signal::ctrl_c() => require_yes(false),
        }
    }

    /// Asks the operator to confirm data loss by typing the name of what would be lost, which rules
    /// out an accidental confirmation.
    pub(super) fn ask_for_name(&self, question: &str, name: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        self.require_promptable()?;
        let prompt = format!("{question}\nType {name} to confirm: ");
        require_yes(prompt_line(&prompt, io::stdin().lock(), io::stderr())? == name)
    }
}

/// Removes the alias `--force` from `--yes`, for a command in which `--force` has its own meaning.
pub(super) fn without_force_alias(yes: clap::Arg) -> clap::Arg {
    yes.alias(None::<&'static str>)
}

fn require_yes(yes: bool) -> Result<(), Failure> {
    if yes { Ok(()) } else { Err(Failure::refused("canceled", "")) }
}

/// Prompts for a line on the terminal. Returns an empty string if nothing was typed.
pub(super) fn read_line(question: &str) -> io::Result<String> {
    prompt_line(question, io::stdin().lock(), io::stderr())
}

/// Prints the prompt and returns the trimmed answer. End of input gives an empty answer.
fn prompt_line(
    prompt: &str,
    mut input: impl BufRead,
    mut output: impl Write,
) -> io::Result<String> {
    write!(output, "{prompt}")?;
    output.flush()?;
    let mut answer = String::new();
    if input.read_line(&mut answer)? == 0 {
        // The cursor is still on the prompt's line.
        writeln!(output)?;
    }
    Ok(answer.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_asked_once_and_answers_are_trimmed() {
        for (typed, answer, shown) in [(" yes \nno\n", "yes", "go? "), ("", "", "go? \n")] {
            let mut written = Vec::new();
            assert_eq!(prompt_line("go? ", typed.as_bytes(), &mut written).unwrap(), answer);
            assert_eq!(String::from_utf8(written).unwrap(), shown);
        }
    }

    #[test]
    fn with_yes_nothing_is_asked() {
        let consent = Consent { yes: true };
        assert!(consent.require_promptable().is_ok());
        assert!(consent.ask("really?").is_ok() && consent.ask_for_name("really?", "main").is_ok());
        assert!(require_yes(false).is_err_and(|f| f.exit_code() == 1));
    }
}
