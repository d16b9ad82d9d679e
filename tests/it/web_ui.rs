//! Tests every state of the web UI in a real browser, against fake nodes.

// Tests wait in real time.
#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quorate_api::InProcessClient;
use quorate_domain::state::ClusterPause;
use quorate_domain::state::access::{ApiTokenRecord, Role};
use quorate_domain::status::view::ControllerInfo;
use quorate_harness::{Browser, Loopback, STEP_TIMEOUT};
use quorate_http::web_ui::WebUi;
use quorate_http::{HttpCaller, HttpPort, HttpRequest, HttpResponse};
use quorate_node::web_ui::NodeWebUi;
use quorate_types::{ClusterName, Epoch, KeyName, WallMillis};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;

use crate::fake_node::{FakeNode, main_cluster};

const PORT: u16 = 8008;

/// Returns a fake leader whose controllers and members use only this test's loopback addresses.
fn fake_leader(network: &Loopback) -> Arc<FakeNode> {
    let fake = FakeNode::leader();
    fake.update_view(|view| {
        let controller = |n: usize| ControllerInfo {
            id: n as u64,
            name: format!("n{n}"),
            address: format!("{}:7401", network.host(n)),
            is_leader: n == 1,
            last_contact: Some(Duration::from_millis(40)),
            ..ControllerInfo::default()
        };
        view.controllers = [1, 2].map(controller).to_vec();
        let clusters = &mut Arc::make_mut(&mut view.state).clusters;
        for member in clusters.values_mut().flat_map(|cluster| cluster.members.values_mut()) {
            member.address = format!("{}:5432", network.host(1));
        }
    });
    fake
}

/// HTTP server with the web UI of a fake node. It stops on drop.
struct WebUiServer(Option<tokio::runtime::Runtime>);

impl WebUiServer {
    fn start(fake: &Arc<FakeNode>, host: &str) -> WebUiServer {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind((host, PORT))).unwrap();
        let shutdown = tokio::sync::watch::Sender::new(false);
        let within = InProcessClient::new(fake.clone(), shutdown.subscribe(), 0);
        let pages = NodeWebUi::new(within, quorate_api::NodeSource::watch_view(&**fake), false);
        let port = HttpPort { number: PORT, is_node_port: true, ..HttpPort::default() };
        let page = WebUi::new(Arc::new(pages), port);
        let answer = |_: &HttpRequest| HttpResponse {
            status: 503,
            content_type: "text/plain",
            body: String::new(),
        };
        runtime.spawn(async move {
            let _shutdown = shutdown;
            let connections = TcpListenerStream::new(listener).map_ok(|stream| {
                (HttpCaller { address: stream.peer_addr().ok(), encrypted: false }, stream)
            });
            quorate_http::serve(connections, answer, Some(page), std::future::pending()).await;
        });
        WebUiServer(Some(runtime))
    }
}

impl Drop for WebUiServer {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

/// JavaScript expression for the headline.
const HEADLINE: &str = "document.querySelector('h1')?.textContent";

#[test]
fn every_state_is_shown_and_user_text_is_escaped() {
    let network = Loopback::take();
    let [first, second] = [1, 2].map(|n| network.host(n));
    let fake = fake_leader(&network);
    let server = WebUiServer::start(&fake, &first);
    let _other = WebUiServer::start(&fake, &second);
    let mut browser = Browser::open(&format!("http://{first}:{PORT}/"));
    browser.wait_for_text("a takes writes; both standbys confirm");
    browser.wait_for_text("1.0 MB behind");
    browser.wait_for_text("b would be next");
    browser.wait_for_text("the disk is almost full");
    browser.wait_for_text("None yet.");

    // User names are shown as text, not interpreted as HTML.
    let markup = "<img src=x onerror=document.title=1><b>eve</b>";
    let paused = ClusterPause { by: markup.to_owned(), at: WallMillis(1), until: None };
    fake.update_cluster(|cluster| cluster.paused = Some(paused));
    browser.wait_for_text(&format!("paused by {markup}"));
    assert_eq!(browser.value("document.querySelectorAll('img, h1 b').length"), 0);

    // When its node stops, the web UI continues with the next node.
    drop(server);
    fake.update_cluster(|cluster| cluster.paused = None);
    let gone = format!("!{HEADLINE}.includes('paused')");
    browser.until("the page is told by the other node", STEP_TIMEOUT, &gone);
    browser.wait_for_text("To act, open the page of");

    // No controller is the leader.
    fake.update_view(|view| {
        view.leadership = Default::default();
        view.clusters = Arc::default();
    });
    browser.wait_for_text("No controller leads, so nobody knows how it is; a was the last primary");

    // Many clusters, one of which has no primary.
    fake.update_view(|view| {
        let state = Arc::make_mut(&mut view.state);
        let one = state.clusters[&main_cluster()].clone();
        for n in 1..50 {
            state.clusters.insert(ClusterName::new(format!("c{n}")).unwrap(), one.clone());
        }
        state.clusters.get_mut(&ClusterName::new("c42").unwrap()).unwrap().tenure = None;
    });
    browser.wait_for_text("50 clusters");
    let worst = "document.querySelector('#clusters a b').textContent === 'c42'";
    browser.until("the worst comes first", STEP_TIMEOUT, worst);
    assert_eq!(browser.value("document.querySelectorAll('#clusters a').length"), 50);
    browser.value("document.getElementById('filter').focus()");
    browser.type_text("c7");
    browser.until(
        "the filter leaves one",
        STEP_TIMEOUT,
        "document.querySelectorAll('#clusters a').length === 1",
    );

    fake.update_view(|view| Arc::make_mut(&mut view.state).clusters.clear());
    browser.wait_for_text("No cluster yet");
    assert_eq!(browser.problems, Vec::<String>::new());
}

#[test]
fn actions_need_a_token_and_the_displayed_epoch() {
    let network = Loopback::take();
    let host = network.host(1);
    let fake = fake_leader(&network);
    // The control plane stores only the digest of a token.
    let key = format!("quorate.ann.{}", "ab".repeat(32));
    fake.update_view(|view| {
        let keys = &mut Arc::make_mut(&mut view.state).access.keys;
        let digest = quorate_types::hex::encode(Sha256::digest(&key));
        let made_at = WallMillis(1);
        let stored = ApiTokenRecord { role: Role::Operator, digest, until: None, made_at };
        keys.insert(KeyName::new("ann").unwrap(), stored);
    });
    let _server = WebUiServer::start(&fake, &host);
    let mut browser = Browser::open(&format!("http://{host}:{PORT}/page"));
    browser.wait_for_text("a takes writes");
    assert_eq!(
        browser.value("document.querySelector('[data-act=switchover]')"),
        serde_json::Value::Null
    );
    browser.click("[data-act=sign-in]");
    browser.type_text("quorate.ann.wrong");
    browser.click("dialog .main");
    browser.wait_for_text("this key opens nothing");
    browser.type_text(&key);
    browser.click("dialog .main");
    browser.wait_for_text("ann (operator)");

    // The dry run is shown first and offers the best candidate.
    browser.click("[data-act=switchover]");
    browser.wait_for_text("Make b the primary?");
    assert!(fake.cluster().operation.is_none());
    // The epoch changes while the confirmation dialog is open.
    fake.update_cluster(|cluster| {
        cluster.epoch = Epoch(4);
        cluster.tenure.as_mut().unwrap().epoch = Epoch(4);
    });
    browser.click("dialog [data-go]");
    browser.wait_for_text("It was not done");
    browser.wait_for_text("epoch 4");
    assert!(fake.cluster().operation.is_none());
    browser.click("dialog [data-act=close]");
    let new = "document.getElementById('one').innerText.includes('epoch 4')";
    browser.until("the page shows the new epoch", STEP_TIMEOUT, new);

    browser.click("[data-act=pause]");
    browser.wait_for_text("Pause this cluster?");
    browser.click("dialog [data-go]");
    browser.wait_for_text("paused by ann");
    let paused = fake.cluster().paused.unwrap();
    assert!(paused.by == "ann" && paused.until.is_some(), "{paused:?}");
    assert_eq!(browser.problems, Vec::<String>::new());
}
