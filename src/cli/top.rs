//! `hactl top`: a live terminal view of the clusters, with keyboard shortcuts for common commands.
//!
//! Each frame is a pure function of the latest status and the terminal size. Shortcuts run other
//! `hactl` commands, with their usual confirmation prompts. The terminal is restored however the
//! command exits.

mod feed;
mod frame;
mod keys;
mod screen;
mod verbs;

use std::io::IsTerminal as _;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

use crate::failure::Failure;
use crate::{Context, output};
use frame::{Frame, Seen};
use keys::{Key, Keys};
use screen::Screen;
use verbs::Verbs;

/// Interval at which the screen is redrawn to update the ages.
const TICK: Duration = Duration::from_secs(1);

pub(super) async fn run(context: Context) -> Result<(), Failure> {
    if !context.format.is_for_people() {
        return Err(Failure::Usage(
            "top is for people: `hactl status --watch` has JSON".to_owned(),
        ));
    }
    if !output::on_screen() || !std::io::stdin().is_terminal() {
        let why = "top needs a terminal: `hactl status --watch` does not";
        return Err(Failure::Usage(why.to_owned()));
    }
    // If no node responds at all, fail like any other command.
    let mut client = context.client.clone();
    client.status_of_any("").await?;
    let verbs = Verbs::new(&context);
    let mut seen = feed::follow(context.client.anew(context.client.limit()), context.cluster);
    let mut resized = signal(SignalKind::window_change())?;
    let (mut ended, mut gone) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut keys = Keys::open()?;
    let mut screen = Screen::enter()?;
    let mut selected = String::new();
    let mut help = false;
    loop {
        let now: Seen = seen.borrow_and_update().clone();
        let (width, height) = screen::size();
        let frame = Frame { seen: &now, selected: &selected, help, width, height };
        screen.draw(&frame.lines(output::colours()))?;
        let key = tokio::select! {
            changed = seen.changed() => {
                // The watch task is expected to run forever.
                changed.map_err(|_| Failure::refused("the watch has ended", "start it again"))?;
                continue;
            }
            _ = resized.recv() => {
                screen.forget();
                continue;
            }
            _ = tick.tick() => continue,
            _ = ended.recv() => return Ok(()),
            _ = gone.recv() => return Ok(()),
            _ = interrupted.recv() => return Ok(()),
            key = keys.next() => key?,
        };
        let names = frame::names(&now);
        let at = names.iter().position(|name| *name == selected).unwrap_or(0);
        let go = |to: usize| names.get(to).cloned().unwrap_or_default();
        match key {
            Key::Char('q') | Key::End => return Ok(()),
            Key::Escape if help => help = false,
            Key::Escape => return Ok(()),
            Key::Char('?') => help = !help,
            Key::Up | Key::Char('k') => selected = go(at.saturating_sub(1)),
            Key::Down | Key::Char('j') => {
                selected = go((at + 1).min(names.len().saturating_sub(1)))
            }
            Key::Char(c) => {
                let cluster = now.cluster(&go(at));
                let Some(verb) =
                    verbs::of(c).filter(|verb| cluster.is_some() || !verb.of_cluster())
                else {
                    continue;
                };
                screen.leave();
                let done = verbs.run(verb, cluster).await;
                screen.resume()?;
                done?;
                // A Ctrl-C that interrupted the command was not meant for `top`. Termination
                // signals still apply.
                drain(&mut interrupted);
            }
            Key::Other => {}
        }
    }
}

/// Discards pending signals.
fn drain(signal: &mut tokio::signal::unix::Signal) {
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    while signal.poll_recv(&mut cx).is_ready() {}
}
