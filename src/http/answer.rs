//! Routes HTTP requests to the health check, JSON and metrics handlers.

use quorate_domain::own::Own;
use quorate_types::{ClusterName, MemberName};
use serde_json::Value;

use crate::document;
use crate::health::{Check, PATHS};
use crate::metrics::{self, Tally};
use crate::request::Asked;
use crate::sight::Sight;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// Content type of the Prometheus text format. Prometheus rejects a scrape without it.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `/liveness` fails when the node's view has not been refreshed for this long, in milliseconds.
const HUNG_MS: u128 = 10_000;

/// Paths of the JSON endpoints that are not health checks.
const DOCUMENTS: &[&str] = &["/patroni", "/cluster", "/history", "/config"];

/// The write endpoints of Patroni's API, each with the equivalent `hactl` command.
const CHANGES: &[(&str, &str)] = &[
    ("/switchover", "hactl switchover --to MEMBER"),
    ("/failover", "hactl failover --to MEMBER"),
    ("/restart", "hactl restart MEMBER"),
    ("/reload", "hactl reload MEMBER"),
    ("/reinitialize", "hactl reinit MEMBER"),
    ("/config", "hactl config set"),
];

/// Configuration of one HTTP port of a node.
#[derive(Debug, Clone, Default)]
pub struct Port {
    /// The member that this port's endpoints describe.
    pub member: Option<(ClusterName, MemberName)>,
    /// On a node with several members, a description of each member's own port, or that it has
    /// none.
    pub elsewhere: Vec<String>,
    /// Whether the port serves the metrics of the node and of all its members.
    pub of_node: bool,
    /// TCP port number.
    pub number: u16,
    /// Host names accepted in the `Host` header, in addition to IP addresses.
    pub names: Vec<String>,
    /// Whether the cluster endpoints are readable without a token even when the control API is
    /// closed.
    pub open: bool,
}

/// A complete HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub kind: &'static str,
    pub body: String,
}

impl Answer {
    fn text(status: u16, text: impl Into<String>) -> Self {
        let mut body = text.into();
        body.push('\n');
        Self { status, kind: TEXT, body }
    }

    fn json(status: u16, value: &Value) -> Self {
        Self { status, kind: JSON, body: value.to_string() }
    }
}

/// Builds the response to a request.
pub fn answer(asked: &Asked, port: &Port, sight: &Sight, tally: &Tally) -> Answer {
    let path = asked.bare_path();
    if !matches!(asked.method, "GET" | "HEAD" | "OPTIONS") {
        return refuse_change(path);
    }
    match path {
        "/metrics" => {
            let body = metrics::text(port, sight, tally);
            return Answer { status: 200, kind: METRICS, body };
        }
        "/liveness" => {
            let age = sight.now.since(sight.written).as_millis();
            let (status, text) = match age < HUNG_MS {
                true => (200, "hanode is alive".to_owned()),
                false => (503, format!("hanode has not looked at anything for {age} ms")),
            };
            return Answer::text(status, text);
        }
        _ => {}
    }
    let check = Check::of(path);
    if check.is_none() && !DOCUMENTS.contains(&path) {
        let known = PATHS.iter().flat_map(|(names, ..)| names.iter());
        let known: Vec<_> =
            known.chain(DOCUMENTS).chain(&["/liveness", "/metrics"]).copied().collect();
        return Answer::text(404, format!("there is no {path}; there are {}", known.join(" ")));
    }
    let own = match whose(port, sight) {
        Ok(own) => own,
        Err(answer) => return answer,
    };
    let foreign = asked.foreign(&port.names);
    let reads = !sight.closed || port.open;
    let Some(check) = check else { return told(path, own, port, sight, foreign, reads) };
    match check.passes(asked, sight, own) {
        Err(why) => Answer::text(400, why),
        Ok(passes) => {
            let body = match foreign {
                None => document::member(sight, own),
                Some(_) => document::masked_member(sight, own),
            };
            Answer::json(if passes { 200 } else { 503 }, &body)
        }
    }
}

/// Returns the local member that the port describes, or an error response.
fn whose<'a>(port: &Port, sight: &'a Sight) -> Result<&'a Own, Answer> {
    let Some((cluster, name)) = &port.member else {
        return Err(match port.elsewhere.is_empty() {
            true => Answer::text(503, "this node has no member: it votes, and runs no PostgreSQL"),
            false => {
                let text = "this node has several members, each with a port of its own";
                Answer::text(409, format!("{text}: {}", port.elsewhere.join("; ")))
            }
        });
    };
    let own = sight.member(cluster, name);
    own.ok_or_else(|| Answer::text(503, format!("member {name} is not looked at yet")))
}

fn told(
    path: &str,
    own: &Own,
    port: &Port,
    sight: &Sight,
    foreign: Option<(u16, String)>,
    reads: bool,
) -> Answer {
    if let Some((status, why)) = foreign {
        return Answer::text(status, why);
    }
    if path == "/patroni" {
        // Served even when the API is closed, because `/metrics` exposes the same data.
        return Answer::json(200, &document::member(sight, own));
    }
    if !reads {
        let text =
            "the control API is closed: use hactl with a token, or set open = true under [http]";
        return Answer::text(403, text);
    }
    // An empty list would read as a cluster without members or failovers.
    if !sight.clusters.contains_key(&own.cluster) && crate::words::following(own).is_none() {
        return Answer::text(502, "no controller has sent the state of the cluster yet");
    }
    match path {
        "/cluster" => Answer::json(200, &document::cluster(sight, own, port.number)),
        "/history" => Answer::json(200, &document::history(sight, own)),
        _ => match document::config(sight, own) {
            Some(config) => Answer::json(200, &config),
            None => Answer::text(502, "no controller has told what the cluster is to be yet"),
        },
    }
}

fn refuse_change(path: &str) -> Answer {
    let command = CHANGES.iter().find(|(change, _)| *change == path);
    let text = match command {
        Some((_, command)) => format!("nothing is changed over HTTP: run `{command}`"),
        None => "nothing is changed over HTTP: see `hactl --help`".to_owned(),
    };
    Answer::text(501, text)
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{cluster, m};

    use super::*;
    use crate::fixture::{Case, case};

    fn port(member: &str) -> Port {
        let member = Some((cluster(), m(member)));
        Port { member, of_node: true, number: 8008, ..Port::default() }
    }

    fn ask(method: &str, path: &str, port: &Port, sight: &Sight) -> Answer {
        let asked = Asked { method, path, ..Asked::default() };
        answer(&asked, port, sight, &Tally::default())
    }

    #[test]
    fn every_path_answers_every_way_of_asking() {
        let sight = case(Case::Primary);
        let health = PATHS.iter().flat_map(|(names, ..)| names.iter());
        for path in health.chain(DOCUMENTS).chain(&["/liveness", "/metrics"]) {
            for method in ["GET", "HEAD", "OPTIONS"] {
                let said = ask(method, path, &port("a"), &sight);
                assert!([200, 503].contains(&said.status), "{method} {path}: {said:?}");
                assert!(!said.body.is_empty(), "{method} {path}");
            }
        }
        assert_eq!(ask("GET", "/replica/", &port("a"), &sight).status, 503);
        let unknown = ask("GET", "/primery", &port("a"), &sight);
        assert!(unknown.status == 404 && unknown.body.contains("/primary"), "{unknown:?}");
    }

    #[test]
    fn changes_name_the_command() {
        let sight = case(Case::Primary);
        let said = ask("POST", "/switchover", &port("a"), &sight);
        assert!(said.status == 501 && said.body.contains("hactl switchover --to"), "{said:?}");
        assert_eq!(ask("PATCH", "/config", &port("a"), &sight).status, 501);
        assert_eq!(ask("POST", "/whatever", &port("a"), &sight).status, 501);
    }

    #[test]
    fn a_node_without_a_member_and_one_with_several_say_so() {
        let sight = case(Case::Primary);
        let witness = Port { of_node: true, ..Port::default() };
        assert_eq!(ask("GET", "/primary", &witness, &sight).status, 503);
        assert_eq!(ask("GET", "/liveness", &witness, &sight).status, 200);
        let several = Port { elsewhere: vec!["main/a at 10.0.0.1:8009".to_owned()], ..witness };
        let said = ask("GET", "/", &several, &sight);
        assert!(said.status == 409 && said.body.contains("10.0.0.1:8009"), "{said:?}");
        // The member's record has not been read yet.
        assert_eq!(ask("GET", "/health", &port("z"), &sight).status, 503);
    }

    #[test]
    fn with_a_closed_api_an_answer_is_complete_or_refused() {
        let mut sight = case(Case::Primary);
        let paths = || PATHS.iter().flat_map(|(names, ..)| names.iter()).chain(DOCUMENTS);
        let before: Vec<_> = paths().map(|path| ask("GET", path, &port("a"), &sight)).collect();
        sight.closed = true;
        let open = Port { open: true, ..port("a") };
        for (path, before) in paths().zip(before) {
            let said = ask("GET", path, &port("a"), &sight);
            if ["/cluster", "/history", "/config"].contains(path) {
                assert!(said.status == 403 && said.body.contains("open = true"), "{said:?}");
            } else {
                assert_eq!(said, before, "{path}");
            }
            assert_eq!(ask("GET", path, &open, &sight), before, "{path}");
        }
    }

    #[test]
    fn an_unknown_cluster_is_not_shown_as_an_empty_one() {
        let mut sight = case(Case::Primary);
        sight.clusters.clear();
        for path in ["/cluster", "/history", "/config"] {
            assert_eq!(ask("GET", path, &port("a"), &sight).status, 502, "{path}");
        }
    }

    #[test]
    fn a_foreign_page_reads_nothing_and_a_check_by_any_name_works() {
        let sight = case(Case::Primary);
        let by = |path, host| {
            let asked = Asked { method: "GET", path, host: Some(host), ..Asked::default() };
            answer(&asked, &port("a"), &sight, &Tally::default())
        };
        assert_eq!(by("/config", "evil.example").status, 421);
        let said = by("/primary", "evil.example");
        assert!(said.status == 200 && !said.body.contains("10.0.0.2"), "{said:?}");
        assert!(said.body.contains("timeline"), "{said:?}");
    }

    #[test]
    fn a_daemon_that_hangs_is_not_alive() {
        let mut sight = case(Case::Primary);
        sight.now = sight.written.plus(std::time::Duration::from_secs(11));
        assert_eq!(ask("GET", "/liveness", &port("a"), &sight).status, 503);
    }
}
