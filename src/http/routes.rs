//! Routes HTTP requests to the health check, JSON and metrics handlers.

use quorate_domain::state::access::Role;
use quorate_domain::status::local_member::LocalMember;
use quorate_types::{ClusterName, MemberName};
use serde_json::Value;

use crate::health::{HEALTH_CHECKS, HealthCheck};
use crate::metrics::{self, FailoverCounter};
use crate::patroni_json;
use crate::request::HttpRequest;
use crate::snapshot::NodeSnapshot;

const JSON_CONTENT_TYPE: &str = "application/json";
pub(crate) const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";
/// Content type of the Prometheus text format. Prometheus rejects a scrape without it.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `/liveness` fails when the node's snapshot of its state has not been refreshed for this long, in
/// milliseconds.
const LIVENESS_TIMEOUT_MS: u128 = 10_000;

/// Paths of the JSON endpoints that are not health checks.
const JSON_ENDPOINTS: &[&str] = &["/patroni", "/cluster", "/history", "/config"];

/// The write endpoints of Patroni's API, each with the equivalent `hactl` command.
const WRITE_ENDPOINTS: &[(&str, &str)] = &[
    ("/switchover", "hactl switchover --to MEMBER"),
    ("/failover", "hactl failover --to MEMBER"),
    ("/restart", "hactl restart MEMBER"),
    ("/reload", "hactl reload MEMBER"),
    ("/reinitialize", "hactl reinit MEMBER"),
    ("/config", "hactl config set"),
];

/// Configuration of one HTTP port of a node.
#[derive(Debug, Clone, Default)]
pub struct HttpPort {
    /// The cluster member whose status this HTTP port serves.
    pub member: Option<(ClusterName, MemberName)>,
    /// Hints that direct HTTP clients to the right port on a node with several members. Each names
    /// one member's own HTTP port, or says that it has none.
    pub member_ports: Vec<String>,
    /// Whether the port serves the metrics of the node and of all its members.
    pub is_node_port: bool,
    /// TCP port number.
    pub number: u16,
    /// Host names accepted in the `Host` header, in addition to IP addresses.
    pub host_names: Vec<String>,
    /// Whether the cluster's HTTP endpoints are readable without an API token even when the control
    /// API requires one.
    pub public_reads: bool,
    /// The option `http.patroni_reads`: whether the JSON endpoints need no API token.
    pub patroni_reads: Option<bool>,
}

/// A complete HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub content_type: &'static str,
    pub body: String,
}

impl HttpResponse {
    fn text(status: u16, text: impl Into<String>) -> Self {
        let mut body = text.into();
        body.push('\n');
        Self { status, content_type: TEXT_CONTENT_TYPE, body }
    }

    pub(crate) fn json(status: u16, value: &Value) -> Self {
        Self { status, content_type: JSON_CONTENT_TYPE, body: value.to_string() }
    }
}

/// Builds the response to a request.
pub fn handle_request(
    request: &HttpRequest,
    port: &HttpPort,
    snapshot: &NodeSnapshot,
    failovers: &FailoverCounter,
) -> HttpResponse {
    let path = request.normalized_path();
    if !matches!(request.method, "GET" | "HEAD" | "OPTIONS") {
        return reject_write(path);
    }
    match path {
        "/metrics" => {
            let body = metrics::render(port, snapshot, failovers);
            return HttpResponse { status: 200, content_type: METRICS_CONTENT_TYPE, body };
        }
        "/liveness" => {
            let age = snapshot.now.since(snapshot.refreshed_at).as_millis();
            let (status, text) = match age < LIVENESS_TIMEOUT_MS {
                true => (200, "hanode is alive".to_owned()),
                false => (503, format!("hanode has not refreshed its state for {age} ms")),
            };
            return HttpResponse::text(status, text);
        }
        _ => {}
    }
    let check = HealthCheck::from_path(path);
    if check.is_none() && !JSON_ENDPOINTS.contains(&path) {
        let paths = HEALTH_CHECKS.iter().flat_map(|(names, ..)| names.iter());
        let paths: Vec<_> =
            paths.chain(JSON_ENDPOINTS).chain(&["/liveness", "/metrics"]).copied().collect();
        return HttpResponse::text(
            404,
            format!("path {path} not found; valid paths: {}", paths.join(" ")),
        );
    }
    let local = match port_member(port, snapshot) {
        Ok(local) => local,
        Err(response) => return response,
    };
    let origin_error = request.host_or_origin_error(&port.host_names);
    // As in the gRPC API, a viewer may not read the cluster configuration.
    let required = if path == "/config" { Role::Operator } else { Role::Viewer };
    let may_read = !snapshot.api_closed
        || request.role.is_some_and(|role| role >= required)
        || port.public_reads
        || port.patroni_reads.unwrap_or(snapshot.closed_initially);
    let Some(check) = check else {
        return json_endpoint(request, path, local, port, snapshot, origin_error, may_read);
    };
    match check.passes(request, snapshot, local) {
        Err(message) => HttpResponse::text(400, message),
        Ok(passes) => {
            let body = match origin_error {
                None => patroni_json::member_json(snapshot, local),
                Some(_) => patroni_json::masked_member_json(snapshot, local),
            };
            HttpResponse::json(if passes { 200 } else { 503 }, &body)
        }
    }
}

/// Returns the local cluster member whose status this HTTP port serves, or an error response.
fn port_member<'a>(
    port: &HttpPort,
    snapshot: &'a NodeSnapshot,
) -> Result<&'a LocalMember, HttpResponse> {
    let Some((cluster, name)) = &port.member else {
        return Err(no_member(port));
    };
    let local = snapshot.member(cluster, name);
    local.ok_or_else(|| {
        HttpResponse::text(503, format!("the status of member {name} is not known yet"))
    })
}

/// Builds the response of a port that serves no member.
pub(crate) fn no_member(port: &HttpPort) -> HttpResponse {
    match port.member_ports.is_empty() {
        true => HttpResponse::text(
            503,
            "this node has no member: it runs only a controller, not PostgreSQL",
        ),
        false => {
            let text = "this node has several members; use the HTTP port of one of them";
            HttpResponse::text(409, format!("{text}: {}", port.member_ports.join("; ")))
        }
    }
}

fn json_endpoint(
    request: &HttpRequest<'_>,
    path: &str,
    local: &LocalMember,
    port: &HttpPort,
    snapshot: &NodeSnapshot,
    origin_error: Option<(u16, String)>,
    may_read: bool,
) -> HttpResponse {
    if let Some((status, message)) = origin_error {
        return HttpResponse::text(status, message);
    }
    if path == "/patroni" {
        // Served even when the API is closed, because `/metrics` exposes the same data.
        let mut body = patroni_json::member_json(snapshot, local);
        // A Patroni that remembers a peer at this address would count this member's vote, or leave
        // the leader race to it forever.
        if request.user_agent.is_some_and(|agent| agent.starts_with("Patroni/")) {
            body["tags"] = serde_json::json!({ "nofailover": true });
        }
        return HttpResponse::json(200, &body);
    }
    if !may_read {
        let text = "the API requires a token: send one (role operator for /config), or set \
                    patroni_reads = true or open = true in [http]";
        return HttpResponse::text(403, text);
    }
    // An empty list would read as a cluster without members or failovers.
    if !snapshot.clusters.contains_key(&local.cluster)
        && crate::patroni::standby_cluster_replay(local).is_none()
    {
        return HttpResponse::text(
            502,
            "the cluster state has not been received from a controller yet",
        );
    }
    match path {
        "/cluster" => {
            HttpResponse::json(200, &patroni_json::cluster_json(snapshot, local, port.number))
        }
        "/history" => HttpResponse::json(200, &patroni_json::history_json(snapshot, local)),
        _ => match patroni_json::config_json(snapshot, local) {
            Some(config) => HttpResponse::json(200, &config),
            None => HttpResponse::text(
                502,
                "the cluster configuration has not been received from a controller yet",
            ),
        },
    }
}

fn reject_write(path: &str) -> HttpResponse {
    let command = WRITE_ENDPOINTS.iter().find(|(change, _)| *change == path);
    let text = match command {
        Some((_, command)) => format!(
            "this request is not supported: send Patroni's method and JSON body with an API \
 token, or run `{command}`"
        ),
        None => "this request is not supported: see `hactl --help`".to_owned(),
    };
    HttpResponse::text(501, text)
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{cluster, m};

    use super::*;
    use crate::fixture::{MemberCase, snapshot_for};

    fn port(member: &str) -> HttpPort {
        let member = Some((cluster(), m(member)));
        HttpPort { member, is_node_port: true, number: 8008, ..HttpPort::default() }
    }

    fn send(method: &str, path: &str, port: &HttpPort, snapshot: &NodeSnapshot) -> HttpResponse {
        let request = HttpRequest { method, path, ..HttpRequest::default() };
        handle_request(&request, port, snapshot, &FailoverCounter::default())
    }

    #[test]
    fn every_path_supports_get_head_and_options() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let health = HEALTH_CHECKS.iter().flat_map(|(names, ..)| names.iter());
        for path in health.chain(JSON_ENDPOINTS).chain(&["/liveness", "/metrics"]) {
            for method in ["GET", "HEAD", "OPTIONS"] {
                let response = send(method, path, &port("a"), &snapshot);
                assert!([200, 503].contains(&response.status), "{method} {path}: {response:?}");
                assert!(!response.body.is_empty(), "{method} {path}");
            }
        }
        assert_eq!(send("GET", "/replica/", &port("a"), &snapshot).status, 503);
        let unknown = send("GET", "/primery", &port("a"), &snapshot);
        assert!(unknown.status == 404 && unknown.body.contains("/primary"), "{unknown:?}");
    }

    #[test]
    fn a_member_takes_no_part_in_the_leader_race_of_patroni() {
        let snapshot = snapshot_for(MemberCase::Primary);
        for (user_agent, is_excluded) in
            [(Some("Patroni/4.1.6 Python/3.11.2 Linux"), true), (None, false)]
        {
            let request = HttpRequest {
                method: "GET",
                path: "/patroni",
                user_agent,
                ..HttpRequest::default()
            };
            let response =
                handle_request(&request, &port("a"), &snapshot, &FailoverCounter::default());
            let body: Value = serde_json::from_str(&response.body).unwrap();
            assert_eq!(body["tags"]["nofailover"] == true, is_excluded);
        }
    }

    #[test]
    fn write_endpoints_suggest_hactl_command() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let response = send("POST", "/switchover", &port("a"), &snapshot);
        assert!(
            response.status == 501 && response.body.contains("hactl switchover --to"),
            "{response:?}"
        );
        assert_eq!(send("PATCH", "/config", &port("a"), &snapshot).status, 501);
        assert_eq!(send("POST", "/whatever", &port("a"), &snapshot).status, 501);
    }

    #[test]
    fn node_without_exactly_one_member_returns_an_error() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let witness = HttpPort { is_node_port: true, ..HttpPort::default() };
        assert_eq!(send("GET", "/primary", &witness, &snapshot).status, 503);
        assert_eq!(send("GET", "/liveness", &witness, &snapshot).status, 200);
        let several =
            HttpPort { member_ports: vec!["main/a at 10.0.0.1:8009".to_owned()], ..witness };
        let response = send("GET", "/", &several, &snapshot);
        assert!(response.status == 409 && response.body.contains("10.0.0.1:8009"), "{response:?}");
        // The member's record has not been read yet.
        assert_eq!(send("GET", "/health", &port("z"), &snapshot).status, 503);
    }

    #[test]
    fn closed_api_response_is_complete_or_forbidden() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        let paths =
            || HEALTH_CHECKS.iter().flat_map(|(names, ..)| names.iter()).chain(JSON_ENDPOINTS);
        let before: Vec<_> = paths().map(|path| send("GET", path, &port("a"), &snapshot)).collect();
        snapshot.api_closed = true;
        let open = HttpPort { public_reads: true, ..port("a") };
        for (path, before) in paths().zip(before) {
            let response = send("GET", path, &port("a"), &snapshot);
            if ["/cluster", "/history", "/config"].contains(path) {
                assert!(
                    response.status == 403 && response.body.contains("patroni_reads = true"),
                    "{response:?}"
                );
            } else {
                assert_eq!(response, before, "{path}");
            }
            assert_eq!(send("GET", path, &open, &snapshot), before, "{path}");
        }
    }

    #[test]
    fn closed_api_hides_the_configuration_from_a_viewer() {
        let snapshot = NodeSnapshot { api_closed: true, ..snapshot_for(MemberCase::Primary) };
        for (role, path, status) in [
            (Role::Viewer, "/cluster", 200),
            (Role::Viewer, "/history", 200),
            (Role::Viewer, "/config", 403),
            (Role::Viewer, "/config/", 403),
            (Role::Operator, "/config", 200),
        ] {
            let request =
                HttpRequest { method: "GET", path, role: Some(role), ..HttpRequest::default() };
            let response =
                handle_request(&request, &port("a"), &snapshot, &FailoverCounter::default());
            assert_eq!(response.status, status, "{role} {path}");
        }
    }

    #[test]
    fn initially_closed_api_serves_monitoring_unless_told_otherwise() {
        let open = snapshot_for(MemberCase::Primary);
        let closed = NodeSnapshot { api_closed: true, closed_initially: true, ..open.clone() };
        let private = HttpPort { patroni_reads: Some(false), ..port("a") };
        for path in ["/cluster", "/history", "/config"] {
            let expected = send("GET", path, &port("a"), &open);
            assert_eq!(send("GET", path, &port("a"), &closed), expected, "{path}");
            assert_eq!(send("GET", path, &private, &closed).status, 403, "{path}");
        }
    }

    #[test]
    fn an_unknown_cluster_is_not_shown_as_an_empty_one() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        snapshot.clusters.clear();
        for path in ["/cluster", "/history", "/config"] {
            assert_eq!(send("GET", path, &port("a"), &snapshot).status, 502, "{path}");
        }
    }

    #[test]
    fn unknown_host_gets_only_masked_health_checks() {
        let snapshot = snapshot_for(MemberCase::Primary);
        let by = |path, host| {
            let request =
                HttpRequest { method: "GET", path, host: Some(host), ..HttpRequest::default() };
            handle_request(&request, &port("a"), &snapshot, &FailoverCounter::default())
        };
        assert_eq!(by("/config", "evil.example").status, 421);
        let response = by("/primary", "evil.example");
        assert!(response.status == 200 && !response.body.contains("10.0.0.2"), "{response:?}");
        assert!(response.body.contains("timeline"), "{response:?}");
    }

    #[test]
    fn hung_daemon_fails_liveness() {
        let mut snapshot = snapshot_for(MemberCase::Primary);
        snapshot.now = snapshot.refreshed_at.plus(std::time::Duration::from_secs(11));
        assert_eq!(send("GET", "/liveness", &port("a"), &snapshot).status, 503);
    }
}
