//! Tests of the web UI's authorization and security headers.

use std::io;
use std::sync::Mutex;

use quorate_domain::access::Role;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::*;
use crate::server::serve;

/// A mock backend at 10.0.0.1 with one peer and one valid token.
struct Node {
    closed: bool,
    states: watch::Sender<Arc<str>>,
    done: Arc<Mutex<Vec<Act>>>,
}

impl Desk for Node {
    fn follow(&self) -> watch::Receiver<Arc<str>> {
        self.states.subscribe()
    }
    fn hosts(&self) -> Vec<String> {
        vec!["10.0.0.1".to_owned(), "10.0.0.2".to_owned()]
    }
    fn is_closed(&self) -> bool {
        self.closed
    }
    fn holder(&self, key: &str) -> Result<(String, Role), String> {
        match key {
            "op" => Ok(("ann".to_owned(), Role::Operator)),
            _ => Err("this key opens nothing".to_owned()),
        }
    }
    fn is_here(&self, address: IpAddr) -> bool {
        address == IpAddr::from([10, 0, 0, 1])
    }
    fn who(&self) -> (String, &'static str) {
        ("n1".to_owned(), "1.0.0")
    }
    fn act(&self, act: Act, _: String, _: Caller) -> Acting {
        self.done.lock().unwrap().push(act);
        Box::pin(async { Ok(json!({ "operation": 7 })) })
    }
}

struct Asks {
    closed: bool,
    encrypted: bool,
    from: [u8; 4],
    done: Arc<Mutex<Vec<Act>>>,
}

impl Default for Asks {
    fn default() -> Self {
        Self { closed: false, encrypted: true, from: [10, 9, 9, 9], done: Arc::default() }
    }
}

impl Asks {
    /// Sends a request with these headers and a default `Host`, and returns the response.
    async fn ask(&self, line: &str, headers: &[&str], body: &str) -> String {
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
        let node = Node { closed: self.closed, states, done };
        let port = Port { number: 8008, of_node: true, ..Port::default() };
        let answer =
            |_: &Asked| Answer { status: 503, kind: "text/plain", body: "as ever".to_owned() };
        let caller = Caller { address: Some((self.from, 5000).into()), encrypted: self.encrypted };
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let one =
            futures_util::stream::iter([Ok::<(Caller, DuplexStream), io::Error>((caller, server))]);
        serve(one, answer, Some(Page::new(Arc::new(node), port)), std::future::pending()).await;
        client.write_all(text.as_bytes()).await.unwrap();
        let mut out = String::new();
        client.read_to_string(&mut out).await.unwrap();
        out
    }

    async fn status(&self, line: &str, headers: &[&str], body: &str) -> String {
        let said = self.ask(line, headers, body).await;
        said.split(' ').nth(1).unwrap_or_default().to_owned()
    }
}

const KEY: &str = "Authorization: Bearer op";
const OWN: &str = "Origin: https://10.0.0.1:8008";
const SWITCH: &str =
    r#"{"act":"switchover","cluster":"main","member":"b","epoch":3,"dry_run":false,"id":"x"}"#;

#[tokio::test]
async fn the_page_asks_nothing_of_others() {
    let asks = Asks::default();
    let page = asks.ask("GET /page", &[], "").await;
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("<!doctype html>"), "{page}");
    let policy = page.lines().find(|l| l.starts_with("content-security-policy")).unwrap();
    assert!(policy.contains("default-src 'none'") && policy.contains("https://10.0.0.2:8008"));
    for (path, _, content) in FILES {
        assert!(!content.is_empty() && !content.contains("innerHTML"), "{path}");
        assert!(!content.contains("//cdn") && !content.contains(" style="), "{path}");
        assert_eq!(asks.status(&format!("GET {path}"), &[], "").await, "200", "{path}");
    }
    assert_eq!(asks.status("GET /page/other", &[], "").await, "404");
    assert_eq!(asks.status("PUT /page", &[], "").await, "405");
}

#[tokio::test]
async fn a_browser_that_asks_for_the_node_gets_the_page_and_a_checker_its_answer() {
    let asks = Asks::default();
    let browser = asks.ask("GET /", &["Accept: text/html,*/*;q=0.8"], "").await;
    assert!(
        browser.starts_with("HTTP/1.1 503") && browser.contains("<!doctype html>"),
        "{browser}"
    );
    let named = asks.ask("GET /", &["Accept: text/html", "Host: pg1.example.org"], "").await;
    assert!(
        named.starts_with("HTTP/1.1 503") && named.contains("add the name to names"),
        "{named}"
    );
    for checker in [&[][..], &["Accept: */*"], &["Accept: application/json"]] {
        assert!(asks.ask("GET /", checker, "").await.ends_with("as ever"));
    }
}

#[tokio::test]
async fn a_closed_control_plane_shows_itself_to_holders_of_keys() {
    let closed = Asks { closed: true, ..Asks::default() };
    assert_eq!(closed.status("GET /page", &[], "").await, "200");
    assert_eq!(closed.status("GET /page/stream", &[], "").await, "401");
    let wrong = closed.ask("GET /page/who", &["Authorization: Bearer no"], "").await;
    assert!(wrong.starts_with("HTTP/1.1 401") && wrong.contains("opens nothing"), "{wrong}");
    let who = closed.ask("GET /page/who", &[KEY], "").await;
    assert!(who.ends_with(r#"{"name":"ann","role":"operator"}"#), "{who}");
}

#[tokio::test]
async fn a_key_is_taken_where_nobody_reads_along() {
    let plain = |from| Asks { encrypted: false, from, ..Asks::default() };
    let said = plain([10, 9, 9, 9]).ask("GET /page/who", &[KEY], "").await;
    assert!(said.starts_with("HTTP/1.1 403") && said.contains("replace this key"), "{said}");
    for here in [[127, 0, 0, 1], [10, 0, 0, 1]] {
        assert_eq!(plain(here).status("GET /page/who", &[KEY], "").await, "200", "{here:?}");
    }
}

#[tokio::test]
async fn only_its_own_page_acts_and_only_with_a_key() {
    let asks = Asks::default();
    let act = |headers: &'static [&'static str]| asks.status("POST /page/act", headers, SWITCH);
    assert_eq!(act(&[OWN]).await, "401");
    assert_eq!(act(&[KEY]).await, "403");
    assert_eq!(act(&[KEY, "Origin: https://10.0.0.2:8008"]).await, "403");
    assert_eq!(act(&[KEY, "Origin: https://10.0.0.1:3000"]).await, "403");
    assert_eq!(act(&[KEY, "Origin: https://evil.example"]).await, "403");
    assert_eq!(act(&[KEY, "Origin: https://evil.example", "Host: evil.example"]).await, "421");
    assert!(asks.done.lock().unwrap().is_empty());
    assert_eq!(act(&[KEY, OWN]).await, "200");
    let done = asks.done.lock().unwrap().pop().unwrap();
    assert_eq!((done.epoch, done.dry_run), (3, false));
    assert_eq!(done.deed, Deed::Switchover { member: "b".to_owned() });
}

#[tokio::test]
async fn the_page_of_another_node_reads_and_no_other_site_does() {
    let asks = Asks::default();
    let other = "Origin: http://10.0.0.2:8008";
    let said = asks.ask("OPTIONS /page/stream", &[other], "").await;
    assert!(said.starts_with("HTTP/1.1 204"), "{said}");
    assert!(said.contains("access-control-allow-origin: http://10.0.0.2:8008\r\n"), "{said}");
    let foreign = asks.ask("OPTIONS /page/stream", &["Origin: http://10.0.0.3:8008"], "").await;
    assert!(foreign.starts_with("HTTP/1.1 403") && !foreign.contains("allow-origin"), "{foreign}");
    assert_eq!(asks.status("GET /page", &["Host: evil.example"], "").await, "421");
}

#[test]
fn what_is_no_act_is_refused_with_the_right_form() {
    for (body, why) in [
        ("", "no JSON"),
        ("[]", "is none of switchover"),
        (r#"{"act":"drop"}"#, "is none of switchover"),
        (r#"{"act":"switchover","cluster":"main"}"#, "epoch"),
        (r#"{"act":"restart","cluster":"main","epoch":3}"#, "name of a member"),
        (r#"{"act":"pause","cluster":"main","epoch":3,"minutes":99999999}"#, "a week"),
    ] {
        let refused = Act::read(body.as_bytes()).unwrap_err();
        assert!(refused.status == 400 && refused.why.contains(why), "{body}: {refused:?}");
        assert!(refused.todo.contains(r#""epoch":3"#));
    }
    let unsure = Act::read(br#"{"act":"resume","cluster":"main","epoch":3}"#).unwrap();
    assert!(unsure.dry_run);
}
