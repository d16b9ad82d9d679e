//! Exports each failover or switchover as an OpenTelemetry trace, with its phases as spans.
//!
//! A trace is built from the committed history after the change has completed, so nothing is
//! measured on the critical path and every leader builds the same trace. It is sent as JSON over
//! HTTP (OTLP 1.0), which needs no extra dependency.

// Talks to a real collector, and nothing waits for the result.
#![allow(clippy::disallowed_methods)]

use std::time::Duration;

use quorate_domain::state::CloseReason;
use quorate_domain::status::summary::FailoverRecord;
use quorate_types::hex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Default port of OTLP over HTTP.
const PORT: u16 = 4318;
/// OTLP path for traces.
const PATH: &str = "/v1/traces";
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes read from the OTLP collector's HTTP response; enough for its status
/// line.
const RESPONSE_BYTES_MAX: usize = 1024;

/// Address of an OTLP collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Collector {
    /// Address of the OTLP collector, as `host:port`.
    address: String,
    path: String,
}

impl Collector {
    /// Parses a collector URL in the format of `OTEL_EXPORTER_OTLP_ENDPOINT`.
    ///
    /// # Errors
    /// The URL is not a plain `http://` URL.
    pub fn parse(url: &str) -> Result<Self, String> {
        let wanted = || format!("invalid collector URL {url:?}: expected http://HOST:{PORT}");
        let rest = url.trim().strip_prefix("http://").ok_or_else(wanted)?;
        let (address, path) = rest.split_once('/').unwrap_or((rest, ""));
        let plain = |c: char| c.is_ascii_graphic() && !matches!(c, '@' | '?' | '#');
        if address.is_empty() || !rest.chars().all(plain) {
            return Err(wanted());
        }
        let has_port =
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port { address.to_owned() } else { format!("{address}:{PORT}") };
        let path = path.trim_end_matches('/');
        let path = if path.is_empty() { PATH.to_owned() } else { format!("/{path}{PATH}") };
        Ok(Self { address, path })
    }

    /// Sends a trace.
    ///
    /// # Errors
    /// The request failed, timed out or returned a status other than 2xx.
    pub async fn send(&self, trace: &Value) -> Result<(), String> {
        let body = trace.to_string();
        let sending = tokio::time::timeout(SEND_TIMEOUT, self.post(&body));
        let response = sending.await.map_err(|_| "timed out".to_owned())?;
        let response = response.map_err(|error| error.to_string())?;
        match response.split(' ').nth(1) {
            Some(code) if code.starts_with('2') => Ok(()),
            _ => Err(format!("unexpected response: {response}")),
        }
    }

    async fn post(&self, body: &str) -> std::io::Result<String> {
        let Self { address, path } = self;
        let mut stream = TcpStream::connect(address).await?;
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\nConnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body.as_bytes()).await?;
        let mut response = Vec::new();
        let mut part = [0; 256];
        while response.len() < RESPONSE_BYTES_MAX && !response.contains(&b'\n') {
            match stream.read(&mut part).await? {
                0 => break,
                n => response.extend_from_slice(part.get(..n).unwrap_or_default()),
            }
        }
        let response = String::from_utf8_lossy(&response);
        Ok(response.lines().next().unwrap_or_default().to_owned())
    }
}

/// Builds the trace of a failover or switchover. Returns `None` until it has completed.
pub fn trace(control_plane: &str, cluster: &str, failover: &FailoverRecord) -> Option<Value> {
    let total_ms = failover.active_ms?;
    // IDs are deterministic, so that a collector can deduplicate a trace that is sent twice.
    let id = |what: &str, chars: usize| -> String {
        let name =
            format!("{control_plane}/{cluster}/{}/{}/{what}", failover.closed, failover.started.0);
        hex::encode(Sha256::digest(name)).chars().take(chars).collect()
    };
    let (trace_id, root) = (id("", 32), id("takeover", 16));
    let started = failover.started.0.saturating_sub(failover.before_ms.unwrap_or(0));
    let nanos = |ms: u64| format!("{ms}000000");
    let text = |key: &str, value: String| json!({"key": key, "value": {"stringValue": value}});
    let number =
        |key: &str, value: u64| json!({"key": key, "value": {"intValue": value.to_string()}});
    let to = failover.to.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut attributes = vec![
        text("quorate.cluster", cluster.to_owned()),
        text("quorate.from", failover.from.to_string()),
        text("quorate.to", to),
        text("quorate.reason", reason_attribute(failover.reason).to_owned()),
        number("quorate.epoch", failover.closed.0),
    ];
    if !failover.by.is_empty() {
        attributes.push(text("quorate.requested_by", failover.by.clone()));
    }
    let span = |name: &str, parent: &str, (from, to): (u64, u64), attributes: Vec<Value>| {
        json!({
            "traceId": trace_id, "spanId": id(name, 16), "parentSpanId": parent, "name": name,
            "kind": 1, "startTimeUnixNano": nanos(from), "endTimeUnixNano": nanos(to.max(from)),
            "attributes": attributes,
        })
    };
    let at = |after: u64| failover.started.0.saturating_add(after);
    let mut spans = vec![span("takeover", "", (started, at(total_ms)), attributes)];
    if failover.before_ms.is_some() {
        spans.push(span("notice", &root, (started, failover.started.0), Vec::new()));
    }
    let mut from = 0;
    for (name, end) in [
        ("grant", failover.granted_ms),
        ("promote", failover.promoted_ms),
        ("activate", Some(total_ms)),
    ] {
        let Some(end) = end else { continue };
        spans.push(span(name, &root, (at(from), at(end)), Vec::new()));
        from = end;
    }
    let service = [
        text("service.name", "quorate".to_owned()),
        text("service.namespace", control_plane.to_owned()),
    ];
    Some(json!({"resourceSpans": [{
        "resource": {"attributes": service},
        "scopeSpans": [{"scope": {"name": "quorate"}, "spans": spans}],
    }]}))
}

/// Returns the reason for a failover or switchover, as the value of the trace attribute
/// `quorate.reason`. Users' queries depend on these strings.
fn reason_attribute(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Initial => "Initial",
        CloseReason::Crashed => "Crashed",
        CloseReason::GivenUp => "GivenUp",
        CloseReason::LeaseLost => "LeaseLost",
        CloseReason::Switchover => "Switchover",
        CloseReason::Failover => "Failover",
        CloseReason::Recovered => "Recovered",
        CloseReason::Unreachable => "Unreachable",
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{Epoch, MemberName, WallMillis};
    use tokio::net::TcpListener;

    use super::*;

    fn failover() -> FailoverRecord {
        let member = |name: &str| MemberName::new(name).unwrap();
        FailoverRecord {
            closed: Epoch(4),
            from: member("a"),
            reason: CloseReason::LeaseLost,
            by: String::new(),
            started: WallMillis(10_000),
            before_ms: Some(1500),
            stopped_ms: None,
            granted_ms: Some(600),
            to: Some(member("b")),
            promoted_ms: Some(900),
            active_ms: Some(1000),
            grants: 1,
            loss_accepted: false,
            is_upgrade: false,
        }
    }

    #[test]
    fn failover_is_one_trace_with_its_phases() {
        let trace = |takeover: &FailoverRecord| trace("demo", "main", takeover);
        let made = trace(&failover()).unwrap();
        let spans = made["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
        let times: Vec<_> = spans
            .iter()
            .map(|span| {
                let ms = |key: &str| span[key].as_str().unwrap().strip_suffix("000000").unwrap();
                (span["name"].as_str().unwrap(), ms("startTimeUnixNano"), ms("endTimeUnixNano"))
            })
            .collect();
        let want = [
            ("takeover", "8500", "11000"),
            ("notice", "8500", "10000"),
            ("grant", "10000", "10600"),
            ("promote", "10600", "10900"),
            ("activate", "10900", "11000"),
        ];
        assert_eq!(times, want);
        let reason = json!({"key": "quorate.reason", "value": {"stringValue": "LeaseLost"}});
        assert!(spans[0]["attributes"].as_array().unwrap().contains(&reason));
        assert_eq!(spans[0]["traceId"].as_str().unwrap().len(), 32);
        assert!(spans.iter().all(|span| span["traceId"] == spans[0]["traceId"]));
        assert!(spans[1..].iter().all(|span| span["parentSpanId"] == spans[0]["spanId"]));
        assert_eq!(trace(&failover()), Some(made), "the trace is deterministic");
        assert_eq!(trace(&FailoverRecord { active_ms: None, ..failover() }), None);
    }

    #[test]
    fn parses_collector_urls() {
        let at = |url: &str| Collector::parse(url).map(|c| format!("{}{}", c.address, c.path));
        assert_eq!(at("http://localhost:4318").unwrap(), "localhost:4318/v1/traces");
        assert_eq!(at("http://otel/base/").unwrap(), "otel:4318/base/v1/traces");
        assert_eq!(at("http://[::1]").unwrap(), "[::1]:4318/v1/traces");
        for bad in ["", "localhost:4318", "https://x", "http://", "http://a b", "http://u@h"] {
            assert!(at(bad).unwrap_err().contains("http://HOST:4318"), "{bad}");
        }
    }

    #[tokio::test]
    async fn send_posts_the_trace_and_reports_errors() {
        for (response, accepted) in
            [("HTTP/1.1 200 OK\r\n\r\n", true), ("HTTP/1.1 404 x\r\n\r\n", false)]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let collector = tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut got = String::new();
                while !got.ends_with("{\"a\":1}") {
                    let mut part = [0; 1024];
                    let n = stream.read(&mut part).await.unwrap();
                    got.push_str(std::str::from_utf8(&part[..n]).unwrap());
                }
                stream.write_all(response.as_bytes()).await.unwrap();
                got
            });
            let sent = Collector::parse(&url).unwrap().send(&json!({"a": 1})).await;
            assert_eq!(sent.is_ok(), accepted, "{sent:?}");
            let got = collector.await.unwrap();
            assert!(got.starts_with("POST /v1/traces HTTP/1.1\r\n"), "{got}");
            assert!(got.contains("Content-Length: 7\r\n"), "{got}");
        }
    }
}
