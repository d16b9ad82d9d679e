//! Session migration: moves a session to the new primary, without an idle client noticing.
//!
//! The proxy logs in for the client and restores the session state. If some state cannot be
//! restored, the session is terminated with an error that names it.
//!
//! - An idle session continues.
//! - An open transaction is lost (40001), and the session continues.
//! - A commit or autocommit statement in flight has an unknown outcome (08007), and the session is
//!   terminated.

use std::time::Duration;

use quorate_pgwire::frames::HEAD;
use quorate_pgwire::protocol::backend;
use quorate_pgwire::refusal::{Refusal, field};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::account::count;
use crate::login::{self, Failure, Role};
use crate::opening::Start;
use crate::place::Now;
use crate::relay::{Loss, ask, fail};
use crate::session::{At, Baggage, Port, Session, nobody};
use crate::settings::Kind;
use crate::state::State;

/// Delay before retrying a new primary.
const PAUSE: Duration = Duration::from_millis(20);
/// How long to wait for a routing change that explains why a server terminated a session cleanly.
/// Without one, the session was terminated on purpose.
const NEWS: Duration = Duration::from_millis(1500);
/// Timeout for logging in at the new primary and restoring the session state.
const ARRIVE: Duration = Duration::from_secs(10);

/// Migrates a session to the next primary. `is_over` means that its epoch is known to be over.
/// Otherwise its server has disconnected or is terminating the session. Returns `None` if the
/// session has ended, after notifying the client.
pub(crate) async fn go_on(mut session: Session, port: &Port, is_over: bool) -> Option<Session> {
    session.open.control.note.needs_primary(false);
    let words = session.relay.last_words().to_vec();
    // PostgreSQL sends no error when it terminates a backend that waits for standbys.
    let may_have_committed = !is_over && words.is_empty() && session.relay.may_commit();
    if may_have_committed {
        session.relay.guard.backend_lost();
    }
    if session.relay.talk.has_left() {
        session.relay.end(&[]).await;
        return None;
    }
    let is_on_primary = session.at.epoch.is_some() && !session.replicates;
    if session.relay.withholds_outcome() || (may_have_committed && is_on_primary) {
        end_with_unknown_outcome(session, port).await;
        return None;
    }
    let said = words.get(HEAD..).and_then(|body| field(body, b'C')).unwrap_or_default().to_owned();
    let ends_all = matches!(said.as_str(), "" | "57P01" | "57P02");
    let obstacle = obstacle(&session, port);
    let Some(epoch) = session.at.epoch.filter(|_| ends_all && session.baggage.is_some()) else {
        end(session, port, words, obstacle.filter(|_| is_over)).await;
        return None;
    };
    let loss = session.relay.loss();
    let stops = |now: &Now| (now.cluster.handover || now.cluster.is_over(epoch)).then_some(());
    let is_unexplained = !is_over && stops(&port.place.now()).is_none();
    if is_unexplained && loss.is_none() && !words.is_empty() {
        end(session, port, words, None).await;
        return None;
    }
    if is_unexplained && loss.is_some() {
        // If the primary is stopping, a switchover or the end of its epoch is about to be reported.
        // A primary that sent no error has crashed.
        let deadline = Instant::now() + if said.is_empty() { port.wait } else { NEWS };
        let is_terminated = async {
            match &session.baggage {
                Some(baggage) if said == "57P01" => {
                    accepts_logins(port, &session.at.address, &baggage.start).await
                }
                _ => false,
            }
        };
        let moves = tokio::select! {
            news = port.place.find(deadline, stops) => news.is_some(),
            true = is_terminated => false,
            () = session.relay.client_gone() => return None,
        };
        if !moves {
            let is_cut_off = words.is_empty() && port.place.now().cluster.cut_off;
            let words = if is_cut_off { nobody(port, None).encode() } else { words };
            end(session, port, words, None).await;
            return None;
        }
    }
    let Some(loss) = loss else {
        end_with_unknown_outcome(session, port).await;
        return None;
    };
    if obstacle.is_some() {
        end(session, port, Vec::new(), obstacle).await;
        return None;
    }
    match arrive(&mut session, port, loss).await {
        Ok(()) => {
            count(&port.place.counts.moved);
            if loss != Loss::Nothing {
                count(&port.place.counts.lost);
            }
            Some(session)
        }
        Err(Some(refusal)) => {
            count(&port.place.counts.ended);
            debug!(cluster = port.place.settings.name, %refusal, "a session did not go on");
            session.relay.end(&refusal.encode()).await;
            None
        }
        Err(None) => None,
    }
}

/// Whether a server is running normally. One that shuts down refuses logins before it terminates its backends.
pub(crate) async fn accepts_logins(port: &Port, address: &str, start: &Start) -> bool {
    let Ok(mut server) = port.reach.begin(address, start).await else { return false };
    match server.message().await {
        Ok((backend::ERROR_RESPONSE, error)) => field(&error[HEAD..], b'C') != Some("57P03"),
        first => first.is_ok(),
    }
}

async fn end_with_unknown_outcome(session: Session, port: &Port) {
    let name = &session.at.name;
    let text = format!("lost the session on {name}; the outcome of the last statement is unknown");
    end(session, port, Refusal::unknown(text).encode(), None).await;
}

/// Returns the known reason why a session cannot migrate, if any.
pub(crate) fn bound<'a>(session: &'a Session, port: &Port) -> Option<&'a str> {
    let Some(baggage) = &session.baggage else {
        return Some(match port.kind {
            Kind::Rw => "the proxy cannot log in for it",
            Kind::Ro => "it came by the port for reads",
        });
    };
    let pinned = session.relay.trace.as_ref().and_then(|trace| trace.pinned);
    match &baggage.state {
        Some(state) => pinned.or(state.pinned.as_deref()),
        None => pinned.or(Some("the query for its state has failed")),
    }
}

/// Returns why a session cannot migrate right now, including state changes that were not captured
/// yet.
fn obstacle(session: &Session, port: &Port) -> Option<String> {
    match bound(session, port) {
        Some(why) => Some(why.to_owned()),
        None if !session.relay.is_touched() => None,
        None => Some("there was no time to ask what it has".to_owned()),
    }
}

/// Terminates a session with its server's error, or with the proxy's own if the server sent none.
async fn end(session: Session, port: &Port, words: Vec<u8>, obstacle: Option<String>) {
    count(&port.place.counts.ended);
    let words = match obstacle {
        Some(obstacle) if words.is_empty() => {
            let cluster = &port.place.now().cluster;
            let next = match &cluster.primary {
                Some(next) if !cluster.ended && Some(cluster.epoch) > session.at.epoch => {
                    format!("{} is primary in epoch {}", next.name, cluster.epoch)
                }
                _ => "the next primary is being chosen".to_owned(),
            };
            let name = &session.at.name;
            let text =
                format!("{name} is not primary any more, {next}; the session ends: {obstacle}");
            Refusal::over(text).encode()
        }
        _ => words,
    };
    session.relay.end(&words).await;
}

/// Logs in at the next primary and restores the session there. `Err(None)` means that the client
/// has disconnected.
async fn arrive(session: &mut Session, port: &Port, loss: Loss) -> Result<(), Option<Refusal>> {
    let deadline = port.deadline();
    let mut last = None;
    loop {
        let found = tokio::select! {
            found = port.place.primary(deadline) => found,
            () = session.relay.client_gone() => return Err(None),
        };
        let Some((server, epoch)) = found else { return Err(Some(nobody(port, last))) };
        // Limit concurrent logins, because a new primary is already busy.
        let Ok(_turn) = port.place.turns.acquire().await else { return Err(None) };
        let Some(baggage) = &session.baggage else { return Err(None) };
        let enters = timeout(ARRIVE, enter(port, &server.address, baggage, loss));
        let entered = tokio::select! {
            entered = enters => entered.unwrap_or_else(|_| Err(Failure::Elsewhere("it is slow".to_owned()))),
            () = port.place.over(epoch) => continue,
        };
        match entered {
            Ok((entered, news)) => {
                session.relay.go_on(entered.server, news, loss);
                session.key = entered.key;
                let (name, address) = (server.name, server.address);
                session.at = At { name, address, epoch: Some(epoch), _seat: None };
                session.attached();
                return Ok(());
            }
            Err(Failure::Elsewhere(why)) => {
                last = Some(format!("{} cannot be had: {why}", server.name));
                if Instant::now() + PAUSE >= deadline {
                    return Err(Some(nobody(port, last)));
                }
            }
            Err(words @ Failure::Words(_)) => {
                let text = format!("{} does not take the session: {words}", server.name);
                return Err(Some(Refusal::over(text)));
            }
            Err(Failure::Refused(refusal)) => return Err(Some(refusal)),
            Err(Failure::Gone) => return Err(None),
        }
        drop(_turn);
        sleep_until(Instant::now() + PAUSE).await;
    }
}

/// Logs in at one server and restores the session state. Also returns the messages to send to the
/// client.
async fn enter(
    port: &Port,
    address: &str,
    baggage: &Baggage,
    loss: Loss,
) -> Result<(login::Entered, Vec<u8>), Failure> {
    let server = port.reach.begin(address, &baggage.start).await?;
    let mut entered = login::again(server, &baggage.start, &baggage.keys).await?;
    if entered.role != Role::Primary {
        return Err(Failure::Elsewhere("it does not take writes yet".to_owned()));
    }
    let mut news = std::mem::take(&mut entered.greeting);
    let (messages, answers) = baggage.state.as_ref().map(State::restore).unwrap_or_default();
    let restored = ask(&mut entered.server, &messages, answers, &mut news).await;
    match restored {
        Ok(Some(_)) if loss == Loss::Nothing => Ok((entered, news)),
        Ok(Some(_)) => {
            fail(&mut entered.server).await.map_err(login::gone)?;
            Ok((entered, news))
        }
        Ok(None) => {
            let text = "the next primary does not give the session what it had";
            Err(Refusal::over(text.to_owned()).into())
        }
        Err(error) => Err(login::gone(error)),
    }
}
