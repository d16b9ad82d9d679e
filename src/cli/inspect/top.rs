//! `hactl top`: a live terminal view of the clusters, with keyboard shortcuts for common commands.
//!
//! Each frame is a pure function of the latest status and the terminal size. Shortcuts run other
//! `hactl` commands, with their usual confirmation prompts. The terminal is restored however the
//! command exits.

mod actions;
mod frame;
mod keyboard;
mod status_feed;
mod terminal;

use std::io::IsTerminal as _;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

use crate::CommandContext;
use crate::failure::Failure;
use crate::render::output;
use actions::ActionRunner;
use frame::{Frame, LatestStatus};
use keyboard::{Key, Keyboard};
use terminal::AlternateScreen;

/// Interval at which `hactl top` redraws the screen to update the elapsed times that it shows.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: CommandContext) -> Result<(), Failure> {
    if !context.format.is_human_readable() {
        return Err(Failure::Usage(
            "`hactl top` has no JSON or YAML output: use `hactl status --watch -o json`".to_owned(),
        ));
    }
    if !output::stdout_is_interactive() || !std::io::stdin().is_terminal() {
        let message = "`hactl top` needs a terminal: use `hactl status --watch`";
        return Err(Failure::Usage(message.to_owned()));
    }
    // If no node responds at all, fail like any other command.
    let mut client = context.client.clone();
    client.status_of_any("").await?;
    let runner = ActionRunner::new(&context);
    let mut updates =
        status_feed::spawn_watch(context.client.anew(context.client.limit()), context.cluster);
    let mut resized = signal(SignalKind::window_change())?;
    let (mut terminated, mut hangup) =
        (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut tick = tokio::time::interval(REFRESH_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut keys = Keyboard::open()?;
    let mut screen = AlternateScreen::enter()?;
    let mut selected = String::new();
    let mut help = false;
    loop {
        let latest: LatestStatus = updates.borrow_and_update().clone();
        let (width, height) = terminal::size();
        let frame = Frame { latest: &latest, selected: &selected, help, width, height };
        screen.draw(&frame.lines(output::use_colors()))?;
        let key = tokio::select! {
            changed = updates.changed() => {
                // The watch task is expected to run forever.
                changed.map_err(|_| Failure::refused("the status stream stopped unexpectedly", "run `hactl top` again"))?;
                continue;
            }
            _ = resized.recv() => {
                screen.invalidate();
                continue;
            }
            _ = tick.tick() => continue,
            _ = terminated.recv() => return Ok(()),
            _ = hangup.recv() => return Ok(()),
            _ = interrupted.recv() => return Ok(()),
            key = keys.next() => key?,
        };
        let names = frame::cluster_names(&latest);
        let at = names.iter().position(|name| *name == selected).unwrap_or(0);
        let name_at = |to: usize| names.get(to).cloned().unwrap_or_default();
        match key {
            Key::Char('q') | Key::Quit => return Ok(()),
            Key::Escape if help => help = false,
            Key::Escape => return Ok(()),
            Key::Char('?') => help = !help,
            Key::Up | Key::Char('k') => selected = name_at(at.saturating_sub(1)),
            Key::Down | Key::Char('j') => {
                selected = name_at((at + 1).min(names.len().saturating_sub(1)))
            }
            Key::Char(c) => {
                let cluster = latest.cluster(&name_at(at));
                let Some(action) = actions::action_for_key(c)
                    .filter(|action| cluster.is_some() || !action.needs_cluster())
                else {
                    continue;
                };
                screen.leave();
                let done = runner.run(action, cluster).await;
                screen.resume()?;
                done?;
                // A Ctrl-C that interrupted the command was not meant for `top`. Termination
                // signals still apply.
                discard_pending(&mut interrupted);
            }
            Key::Other => {}
        }
    }
}

/// Discards the Unix signals that `signal` has received but that have not been handled yet.
fn discard_pending(signal: &mut tokio::signal::unix::Signal) {
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    while signal.poll_recv(&mut cx).is_ready() {}
}
