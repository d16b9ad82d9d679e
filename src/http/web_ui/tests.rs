//! Tests of the web UI's authorization and security headers.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_domain::state::access::Role;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::*;
use crate::server::serve;

/// A mock backend at 10.0.0.1 with one peer and one valid token.
struct MockBackend {
    closed: bool,
    /// Closes the API and removes the token.
    revoked: AtomicBool,
    states: watch::Sender<Arc<str>>,
    done: Arc<Mutex<Vec<UiAction>>>,
}

impl WebUiBackend for MockBackend {
    fn subscribe(&self) -> watch::Receiver<Arc<str>> {
        self.states.subscribe()
    }
    fn hosts(&self) -> Vec<String> {
        vec!["10.0.0.1".to_owned(), "10.0.0.2".to_owned()]
    }
    fn is_closed(&self) -> bool {
        self.closed || self.revoked.load(Ordering::Relaxed)
    }
    fn authenticate(&self, key: &str) -> Result<(String, Role), String> {
        match key {
            "op" if !self.revoked.load(Ordering::Relaxed) => Ok(("ann".to_owned(), Role::Operator)),
            _ => Err("invalid API token".to_owned()),
        }
    }
    fn is_local_address(&self, address: IpAddr) -> bool {
        address == IpAddr::from([10, 0, 0, 1])
    }
    fn node_info(&self) -> (String, &'static str) {
        ("n1".to_owned(), "1.0.0")
    }
    fn cluster_details(&self, cluster: String) -> ActionFuture {
        Box::pin(async move { Ok(json!({ "of": cluster })) })
    }
    fn perform_action(&self, act: UiAction, _: String, _: HttpCaller) -> ActionFuture {
        self.done.lock().unwrap().push(act);
        Box::pin(async { Ok(json!({ "operation": 7 })) })
    }
}

struct TestClient {
    closed: bool,
    encrypted: bool,
    from: [u8; 4],
    done: Arc<Mutex<Vec<UiAction>>>,
}

impl Default for TestClient {
    fn default() -> Self {
        Self { closed: false, encrypted: true, from: [10, 9, 9, 9], done: Arc::default() }
    }
}

impl TestClient {
    /// Sends a request with these headers and a default `Host`, and returns the response.
    async fn send(&self, line: &str, headers: &[&str], body: &str) -> String {
        let host = if headers.iter().any(|h| h.starts_with("Host")) {
            ""
        } else {
            "Host: 10.0.0.1:8008\r\n"
        };
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let text = format!(
            "{line} HTTP/1.1\r\n{host}{headers}Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let (states, done) = (watch::Sender::new("{}".into()), self.done.clone());
        let node = MockBackend { closed: self.closed, revoked: false.into(), states, done };
        let port = HttpPort { number: 8008, is_node_port: true, ..HttpPort::default() };
        let answer = |_: &HttpRequest| HttpResponse {
            status: 503,
            content_type: "text/plain",
            body: "as ever".to_owned(),
        };
        let caller =
            HttpCaller { address: Some((self.from, 5000).into()), encrypted: self.encrypted };
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let one = futures_util::stream::iter([Ok::<(HttpCaller, DuplexStream), io::Error>((
            caller, server,
        ))]);
        serve(one, answer, Some(WebUi::new(Arc::new(node), port)), None, std::future::pending())
            .await;
        client.write_all(text.as_bytes()).await.unwrap();
        let mut out = String::new();
        client.read_to_string(&mut out).await.unwrap();
        out
    }

    async fn status(&self, line: &str, headers: &[&str], body: &str) -> String {
        let response = self.send(line, headers, body).await;
        response.split(' ').nth(1).unwrap_or_default().to_owned()
    }
}

const TOKEN_HEADER: &str = "Authorization: Bearer op";
const OWN_ORIGIN: &str = "Origin: https://10.0.0.1:8008";
const SWITCHOVER_BODY: &str =
    r#"{"act":"switchover","cluster":"main","member":"b","epoch":3,"dry_run":false,"id":"x"}"#;

#[tokio::test]
async fn web_ui_loads_no_external_resources() {
    let client = TestClient::default();
    let page = client.send("GET /page", &[], "").await;
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("<!doctype html>"), "{page}");
    let policy = page.lines().find(|l| l.starts_with("content-security-policy")).unwrap();
    assert!(policy.contains("default-src 'none'") && policy.contains("https://10.0.0.2:8008"));
    for (path, _, content) in STATIC_FILES {
        assert!(!content.is_empty() && !content.contains("innerHTML"), "{path}");
        assert!(!content.contains("//cdn") && !content.contains(" style="), "{path}");
        assert_eq!(client.status(&format!("GET {path}"), &[], "").await, "200", "{path}");
    }
    assert_eq!(client.status("GET /page/other", &[], "").await, "404");
    assert_eq!(client.status("PUT /page", &[], "").await, "405");
}

#[tokio::test]
async fn root_serves_web_ui_to_browsers_and_health_check_to_others() {
    let client = TestClient::default();
    let browser = client.send("GET /", &["Accept: text/html,*/*;q=0.8"], "").await;
    assert!(
        browser.starts_with("HTTP/1.1 503") && browser.contains("<!doctype html>"),
        "{browser}"
    );
    let named = client.send("GET /", &["Accept: text/html", "Host: pg1.example.org"], "").await;
    assert!(named.starts_with("HTTP/1.1 503") && named.contains("add it to names"), "{named}");
    for checker in [&[][..], &["Accept: */*"], &["Accept: application/json"]] {
        assert!(client.send("GET /", checker, "").await.ends_with("as ever"));
    }
}

#[tokio::test]
async fn closed_api_requires_a_token() {
    let closed = TestClient { closed: true, ..TestClient::default() };
    assert_eq!(closed.status("GET /page", &[], "").await, "200");
    assert_eq!(closed.status("GET /page/stream", &[], "").await, "401");
    let wrong = closed.send("GET /page/who", &["Authorization: Bearer no"], "").await;
    assert!(wrong.starts_with("HTTP/1.1 401") && wrong.contains("invalid API token"), "{wrong}");
    let who = closed.send("GET /page/who", &[TOKEN_HEADER], "").await;
    assert!(who.ends_with(r#"{"name":"ann","role":"operator"}"#), "{who}");
}

#[tokio::test]
async fn details_follow_the_access_rules_of_the_stream() {
    let line = "GET /page/details?cluster=main";
    let open = TestClient::default();
    assert!(open.send(line, &[], "").await.ends_with(r#"{"of":"main"}"#));
    assert_eq!(open.status("GET /page/details", &[], "").await, "400");
    assert_eq!(open.status(line, &["Origin: https://evil.example"], "").await, "403");
    assert_eq!(open.status(line, &["Host: evil.example"], "").await, "421");
    let closed = TestClient { closed: true, ..TestClient::default() };
    assert_eq!(closed.status(line, &[], "").await, "401");
    assert_eq!(closed.status(line, &[TOKEN_HEADER], "").await, "200");
}

#[tokio::test]
async fn token_is_accepted_only_on_private_connections() {
    let plain = |from| TestClient { encrypted: false, from, ..TestClient::default() };
    let response = plain([10, 9, 9, 9]).send("GET /page/who", &[TOKEN_HEADER], "").await;
    assert!(
        response.starts_with("HTTP/1.1 403") && response.contains("replace this token"),
        "{response}"
    );
    for here in [[127, 0, 0, 1], [10, 0, 0, 1]] {
        assert_eq!(
            plain(here).status("GET /page/who", &[TOKEN_HEADER], "").await,
            "200",
            "{here:?}"
        );
    }
}

#[tokio::test]
async fn actions_require_same_origin_and_a_token() {
    let client = TestClient::default();
    let act = |headers: &'static [&'static str]| {
        client.status("POST /page/act", headers, SWITCHOVER_BODY)
    };
    assert_eq!(act(&[OWN_ORIGIN]).await, "401");
    assert_eq!(act(&[TOKEN_HEADER]).await, "403");
    assert_eq!(act(&[TOKEN_HEADER, "Origin: https://10.0.0.2:8008"]).await, "403");
    assert_eq!(act(&[TOKEN_HEADER, "Origin: https://10.0.0.1:3000"]).await, "403");
    assert_eq!(act(&[TOKEN_HEADER, "Origin: https://evil.example"]).await, "403");
    assert_eq!(
        act(&[TOKEN_HEADER, "Origin: https://evil.example", "Host: evil.example"]).await,
        "421"
    );
    assert!(client.done.lock().unwrap().is_empty());
    assert_eq!(act(&[TOKEN_HEADER, OWN_ORIGIN]).await, "200");
    let done = client.done.lock().unwrap().pop().unwrap();
    assert_eq!((done.epoch, done.dry_run), (3, false));
    assert_eq!(done.kind, ActionKind::Switchover { member: "b".to_owned() });
}

#[tokio::test]
async fn cors_allows_only_other_nodes() {
    let client = TestClient::default();
    let other = "Origin: http://10.0.0.2:8008";
    let response = client.send("OPTIONS /page/stream", &[other], "").await;
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    assert!(
        response.contains("access-control-allow-origin: http://10.0.0.2:8008\r\n"),
        "{response}"
    );
    let foreign = client.send("OPTIONS /page/stream", &["Origin: http://10.0.0.3:8008"], "").await;
    assert!(foreign.starts_with("HTTP/1.1 403") && !foreign.contains("allow-origin"), "{foreign}");
    assert_eq!(client.status("GET /page", &["Host: evil.example"], "").await, "421");
}

#[test]
fn invalid_action_is_rejected_with_a_hint() {
    for (body, expected) in [
        ("", "invalid JSON"),
        ("[]", "expected switchover"),
        (r#"{"act":"drop"}"#, "expected switchover"),
        (r#"{"act":"switchover","cluster":"main"}"#, "epoch"),
        (r#"{"act":"restart","cluster":"main","epoch":3}"#, "member name"),
        (r#"{"act":"pause","cluster":"main","epoch":3,"minutes":99999999}"#, "one week"),
    ] {
        let refused = UiAction::parse(body.as_bytes()).unwrap_err();
        assert!(refused.status == 400 && refused.message.contains(expected), "{body}: {refused:?}");
        assert!(refused.hint.contains(r#""epoch":3"#));
    }
    let unsure = UiAction::parse(br#"{"act":"resume","cluster":"main","epoch":3}"#).unwrap();
    assert!(unsure.dry_run);
}

#[tokio::test]
async fn stalled_or_idle_stream_ends_with_its_permission() {
    let case = async |header: &str, state_bytes: usize| {
        let states = watch::Sender::new("x".repeat(state_bytes).into());
        let node =
            MockBackend { closed: false, revoked: false.into(), states, done: Arc::default() };
        let node = Arc::new(node);
        let (mut client, server) = tokio::io::duplex(4096);
        let caller = HttpCaller { address: None, encrypted: true };
        let one = futures_util::stream::iter([io::Result::Ok((caller, server))]);
        let web_ui = Some(WebUi::new(node.clone(), HttpPort::default()));
        serve(one, |_| unreachable!(), web_ui, None, std::future::pending()).await;
        let request = format!("GET /page/stream HTTP/1.1\r\nHost: 10.0.0.1\r\n{header}\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        client.read_u8().await.unwrap();
        assert_eq!(node.states.receiver_count(), 1);
        node.revoked.store(true, Ordering::Relaxed);
        // The connection's own lifetime is longer.
        tokio::time::timeout(Duration::from_secs(60), node.states.closed()).await.unwrap();
    };
    tokio::join!(case(TOKEN_HEADER, 1 << 20), case("Accept: */*", 0));
}
