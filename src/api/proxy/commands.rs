//! The calls that administer proxies: validates a command, sends it through the broker, and reports
//! on every proxy.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream;
use quorate_pb::v1::{self, ProxyAction, ProxyOutcome};
use quorate_types::ClusterName;

use crate::error::Error;
use crate::handlers::clients::{ProxyProcess, sanitize};
use crate::handlers::operations::{Operations, POLL_INTERVAL, require_leader};
use crate::handlers::status::find_cluster;
use crate::handlers::watch::ResponseStream;
use crate::proxy::broker::Delivery;
use crate::proxy::limits;
use crate::proxy::route_publisher::RoutePublisher;
use crate::timer::{poll_until, with_timeout};
use crate::{auth, request};

/// Time for a proxy to respond, in addition to the command's `wait_ms`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a proxy to return a summary of its clients. If it is late, its last periodic report is
/// used.
const SUMMARY_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after an election within which proxies find the new leader. An admin command sent earlier
/// would miss some proxies.
const DISCOVERY_GRACE: Duration = Duration::from_secs(3);
/// How long a command waits for a proxy that has reported and not yet subscribed.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a command waits to learn that a process did not respond because it has exited.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const ROWS_DEFAULT: u32 = 10_000;
const ROWS_MAX: u32 = 100_000;
const WAIT_MS_MAX: u32 = 600_000;
/// Maximum length of a user or database name in PostgreSQL.
const NAME_BYTES_MAX: usize = 63;

impl Operations {
    pub(crate) async fn run_proxy_command(
        &self,
        request: v1::RunProxyCommandRequest,
    ) -> Result<v1::RunProxyCommandResponse, Error> {
        let command = validate(request.command.unwrap_or_default())?;
        let cluster = request::cluster(&command.cluster)?;
        let only = Some(request.proxy.as_str()).filter(|name| !name.is_empty());
        find_cluster(&*self.confirmed_state().await?, &cluster)?;
        let view = self.source.view();
        if view.now.since(view.leadership.since) < DISCOVERY_GRACE {
            let why =
                "the Raft leader was just elected, and proxies are still connecting".to_owned();
            return Err(Error::Unavailable { why });
        }

        let proxies = self.source.proxies();
        let mut expected = proxies.serving(view.now, &cluster);
        expected.retain(|proxy| only.is_none_or(|name| proxy.name == name));
        let is_ready = |p: &ProxyProcess| {
            !p.accepts_commands
                || proxies.broker.is_subscribed(&p.name, p.pid)
                || proxies.has_exited(&p.name, p.pid)
        };
        poll_until(POLL_INTERVAL, SUBSCRIBE_TIMEOUT, || {
            expected.iter().all(is_ready).then_some(())
        })
        .await;

        let caller = auth::caller().map(|caller| caller.to_string()).unwrap_or_default();
        let timeout = RESPONSE_TIMEOUT + Duration::from_millis(command.wait_ms.into());
        let results = collect(proxies.broker.send(&command, only, &caller)?, timeout).await;
        let mut results = with_unreached(results, expected);
        let is_unanswered = |result: &v1::ProxyResult| result.outcome() == ProxyOutcome::NoAnswer;
        poll_until(POLL_INTERVAL, EXIT_REPORT_TIMEOUT, || {
            results.retain(|r| !(is_unanswered(r) && proxies.has_exited(&r.proxy, r.process)));
            (!results.iter().any(is_unanswered)).then_some(())
        })
        .await;
        Ok(v1::RunProxyCommandResponse { results })
    }

    /// Asks the proxies of a cluster for a current summary of their clients.
    pub(crate) async fn proxy_summaries(&self, cluster: &ClusterName) -> Vec<v1::ProxyResult> {
        let (cluster, action) = (cluster.to_string(), ProxyAction::Summarize.into());
        let command = v1::ProxyCommand { cluster, action, ..Default::default() };
        let sent = self.source.proxies().broker.send(&command, None, "");
        collect(sent.unwrap_or_default(), SUMMARY_TIMEOUT).await
    }

    /// Streams the commands for one proxy while this node is the leader.
    pub(crate) fn proxy_commands(
        &self,
        mut proxy: v1::WatchProxyCommandsRequest,
        routes: &RoutePublisher,
    ) -> Result<ResponseStream<v1::WatchProxyCommandsResponse>, Error> {
        let view = self.source.view();
        require_leader(&view)?;
        limits::check_subscription(&proxy, &view)?;
        sanitize(&mut proxy.name);
        let subscription = self.source.proxies().broker.subscribe(proxy)?;
        let state = (subscription, routes.watch_leadership());
        Ok(Box::pin(stream::unfold(state, |(mut subscription, leadership)| async {
            let command = tokio::select! {
                command = subscription.commands.recv() => command?,
                () = leadership.ended() => return None,
            };
            Some((Ok(command), (subscription, leadership)))
        })))
    }
}

async fn collect(deliveries: Vec<Delivery>, timeout: Duration) -> Vec<v1::ProxyResult> {
    let results = deliveries.into_iter().map(|mut delivery| async move {
        let answer = with_timeout(timeout, &mut delivery.result).await.and_then(Result::ok);
        let outcome = ProxyOutcome::NoAnswer.into();
        let result = answer.unwrap_or_else(|| v1::ProxyResult { outcome, ..Default::default() });
        v1::ProxyResult { proxy: delivery.proxy.clone(), process: delivery.process, ..result }
    });
    join_all(results).await
}

/// Adds to an admin command's results the proxies that report to the leader but could not be sent
/// the command.
fn with_unreached(
    mut results: Vec<v1::ProxyResult>,
    expected: Vec<ProxyProcess>,
) -> Vec<v1::ProxyResult> {
    for ProxyProcess { name: proxy, pid: process, accepts_commands } in expected {
        if !results.iter().any(|result| result.proxy == proxy && result.process == process) {
            let outcome =
                if accepts_commands { ProxyOutcome::NoAnswer } else { ProxyOutcome::Unsupported };
            let outcome = outcome.into();
            results.push(v1::ProxyResult { proxy, process, outcome, ..Default::default() });
        }
    }
    results.sort_by(|a, b| (&a.proxy, a.process).cmp(&(&b.proxy, b.process)));
    results
}

fn invalid(field: &'static str, value: impl ToString, problem: impl Into<String>) -> Error {
    Error::Field { field, value: value.to_string(), problem: problem.into() }
}

/// Validates an admin command for proxies and fills in its defaults. A filter that the command's
/// action would ignore is refused, because the action would then affect more than the caller meant.
fn validate(mut command: v1::ProxyCommand) -> Result<v1::ProxyCommand, Error> {
    let allowed: &[&str] = match command.action() {
        ProxyAction::Unspecified => {
            return Err(invalid("action", command.action, "unknown action"));
        }
        ProxyAction::ListPools | ProxyAction::Reconnect => &["user", "database"],
        ProxyAction::ListClients => &["user", "database", "client_id", "backend_pid"],
        ProxyAction::ListServers => &["user", "database", "backend_pid"],
        ProxyAction::Kill => &["user", "database", "client_id"],
        ProxyAction::Pause | ProxyAction::Resume => &["database"],
        ProxyAction::Summarize | ProxyAction::Retire | ProxyAction::StopPredecessors => &[],
    };
    let pid = Some(command.backend_pid).filter(|pid| *pid != 0).map(|pid| pid.to_string());
    let filters = [
        ("user", command.user.as_str()),
        ("database", &command.database),
        ("client_id", &command.client_id),
        ("backend_pid", pid.as_deref().unwrap_or_default()),
    ];
    for (field, value) in filters.into_iter().filter(|(_, value)| !value.is_empty()) {
        if !allowed.contains(&field) {
            return Err(invalid(field, value, "is not supported by this action"));
        }
        if value.len() > NAME_BYTES_MAX {
            let problem = format!("must be at most {NAME_BYTES_MAX} bytes long");
            return Err(invalid(field, value, problem));
        }
    }
    let id = &command.client_id;
    if !(id.is_empty() || id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit())) {
        let problem = "must be 12 hexadecimal digits, as shown by `hactl proxy clients`";
        return Err(invalid("client_id", id, problem));
    }
    match command.action() {
        _ if filters.iter().any(|(_, value)| !value.is_empty()) => {}
        ProxyAction::Kill => {
            return Err(invalid("client_id", "", "a client ID, a user or a database is required"));
        }
        ProxyAction::Pause | ProxyAction::Resume => {
            return Err(invalid("database", "", "a database is required"));
        }
        _ => {}
    }
    if command.wait_ms > WAIT_MS_MAX {
        let problem = format!("must be at most {WAIT_MS_MAX}");
        return Err(invalid("wait_ms", command.wait_ms, problem));
    }
    command.limit = request::bounded("limit", command.limit, ROWS_DEFAULT, 1..=ROWS_MAX)?;
    Ok(command)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::proxy::broker::CommandBroker;

    #[test]
    fn a_command_cannot_affect_more_than_it_names() {
        let check = |action: ProxyAction, change: fn(&mut v1::ProxyCommand)| {
            let mut command = v1::ProxyCommand { action: action.into(), ..Default::default() };
            change(&mut command);
            match validate(command) {
                Ok(command) => Ok(command.limit),
                Err(Error::Field { field, .. }) => Err(field),
                Err(other) => panic!("{other}"),
            }
        };
        use ProxyAction::{Kill, ListClients, Pause, Reconnect};
        assert_eq!(check(Reconnect, |_| {}), Ok(ROWS_DEFAULT));
        assert_eq!(check(Kill, |c| c.client_id = "0123456789ab".into()), Ok(ROWS_DEFAULT));
        assert_eq!(check(Kill, |_| {}), Err("client_id"));
        assert_eq!(check(Kill, |c| c.client_id = "4711".into()), Err("client_id"));
        assert_eq!(check(Kill, |c| c.backend_pid = 7), Err("backend_pid"));
        assert_eq!(check(Kill, |c| c.action = 99), Err("action"));
        assert_eq!(check(Pause, |_| {}), Err("database"));
        assert_eq!(check(Pause, |c| (c.user, c.database) = ("a".into(), "b".into())), Err("user"));
        assert_eq!(check(Reconnect, |c| c.user = "x".repeat(64)), Err("user"));
        assert_eq!(check(ListClients, |c| c.limit = ROWS_MAX + 1), Err("limit"));
        assert_eq!(check(ListClients, |c| c.wait_ms = u32::MAX), Err("wait_ms"));
    }

    #[tokio::test(start_paused = true)]
    async fn every_known_proxy_has_an_outcome() {
        let broker = Arc::<CommandBroker>::default();
        let [mut answers, _hangs] = ["answers", "hangs"].map(|name| {
            let (name, clusters) = (name.to_owned(), vec![String::new()]);
            broker.subscribe(v1::WatchProxyCommandsRequest { name, process: 1, clusters }).unwrap()
        });
        let sent = broker.send(&v1::ProxyCommand::default(), None, "").unwrap();
        let (proxy, outcome) = ("forged".to_owned(), ProxyOutcome::Done.into());
        broker.receive(v1::ReportProxyResultRequest {
            ticket: answers.commands.try_recv().unwrap().ticket,
            result: Some(v1::ProxyResult { proxy, outcome, ..Default::default() }),
            ..Default::default()
        });
        let expected = [("answers", true), ("old", false), ("crashed", true)].map(
            |(name, accepts_commands)| ProxyProcess { name: name.into(), pid: 1, accepts_commands },
        );
        let results = with_unreached(collect(sent, RESPONSE_TIMEOUT).await, expected.into());
        let outcomes: Vec<_> = results.iter().map(|r| (r.proxy.as_str(), r.outcome())).collect();
        use ProxyOutcome::{Done, NoAnswer, Unsupported};
        assert_eq!(
            outcomes,
            [("answers", Done), ("crashed", NoAnswer), ("hangs", NoAnswer), ("old", Unsupported)]
        );
    }
}
