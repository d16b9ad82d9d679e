//! Tests every state of the web UI in a real browser, against fake nodes.

// Tests wait in real time.
#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quorate_api::Within;
use quorate_domain::access::{Key, Role};
use quorate_domain::state::Paused;
use quorate_domain::view::Controller;
use quorate_harness::{Browser, Loopback, SOON};
use quorate_http::page::Page;
use quorate_http::{Answer, Asked, Caller, Port};
use quorate_node::page::Pages;
use quorate_types::{ClusterName, Epoch, KeyName, WallMillis};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;

use crate::fake_node::{Fake, main_cluster};

const PORT: u16 = 8008;

/// Returns a fake leader whose controllers and members use only this test's loopback addresses.
fn node(network: &Loopback) -> Arc<Fake> {
    let fake = Fake::leader();
    fake.learn(|view| {
        let controller = |n: usize| Controller {
            id: n as u64,
            name: format!("n{n}"),
            address: format!("{}:7401", network.host(n)),
            is_leader: n == 1,
            last_contact: Some(Duration::from_millis(40)),
            ..Controller::default()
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
struct Site(Option<tokio::runtime::Runtime>);

impl Site {
    fn of(fake: &Arc<Fake>, host: &str) -> Site {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind((host, PORT))).unwrap();
        let shutdown = tokio::sync::watch::Sender::new(false);
        let within = Within::new(fake.clone(), shutdown.subscribe(), 0);
        let pages = Pages::new(within, quorate_api::Source::follow(&**fake), false);
        let port = Port { number: PORT, of_node: true, ..Port::default() };
        let page = Page::new(Arc::new(pages), port);
        let answer = |_: &Asked| Answer { status: 503, kind: "text/plain", body: String::new() };
        runtime.spawn(async move {
            let _shutdown = shutdown;
            let connections = TcpListenerStream::new(listener).map_ok(|stream| {
                (Caller { address: stream.peer_addr().ok(), encrypted: false }, stream)
            });
            quorate_http::serve(connections, answer, Some(page), std::future::pending()).await;
        });
        Site(Some(runtime))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

/// JavaScript expression for the headline.
const HEADLINE: &str = "document.querySelector('h1')?.textContent";

#[test]
fn every_state_is_shown_and_text_of_users_stays_text() {
    let network = Loopback::take();
    let [first, second] = [1, 2].map(|n| network.host(n));
    let fake = node(&network);
    let site = Site::of(&fake, &first);
    let _other = Site::of(&fake, &second);
    let mut browser = Browser::open(&format!("http://{first}:{PORT}/"));
    browser.sees("a takes writes; both standbys confirm");
    browser.sees("1.0 MB behind");
    browser.sees("b would be next");
    browser.sees("the disk is almost full");
    browser.sees("None yet.");

    // User names are shown as text, not interpreted as HTML.
    let markup = "<img src=x onerror=document.title=1><b>eve</b>";
    let paused = Paused { by: markup.to_owned(), at: WallMillis(1), until: None };
    fake.change(|cluster| cluster.paused = Some(paused));
    browser.sees(&format!("paused by {markup}"));
    assert_eq!(browser.value("document.querySelectorAll('img, h1 b').length"), 0);

    // When its node stops, the web UI continues with the next node.
    drop(site);
    fake.change(|cluster| cluster.paused = None);
    let gone = format!("!{HEADLINE}.includes('paused')");
    browser.until("the page is told by the other node", SOON, &gone);
    browser.sees("To act, open the page of");

    // No controller is the leader.
    fake.learn(|view| {
        view.leadership = Default::default();
        view.clusters = Arc::default();
    });
    browser.sees("No controller leads, so nobody knows how it is; a was the last primary");

    // Many clusters, one of which has no primary.
    fake.learn(|view| {
        let state = Arc::make_mut(&mut view.state);
        let one = state.clusters[&main_cluster()].clone();
        for n in 1..50 {
            state.clusters.insert(ClusterName::new(format!("c{n}")).unwrap(), one.clone());
        }
        state.clusters.get_mut(&ClusterName::new("c42").unwrap()).unwrap().tenure = None;
    });
    browser.sees("50 clusters");
    let worst = "document.querySelector('#clusters a b').textContent === 'c42'";
    browser.until("the worst comes first", SOON, worst);
    assert_eq!(browser.value("document.querySelectorAll('#clusters a').length"), 50);
    browser.value("document.getElementById('filter').focus()");
    browser.types("c7");
    browser.until(
        "the filter leaves one",
        SOON,
        "document.querySelectorAll('#clusters a').length === 1",
    );

    fake.learn(|view| Arc::make_mut(&mut view.state).clusters.clear());
    browser.sees("No cluster yet");
    assert_eq!(browser.problems, Vec::<String>::new());
}

#[test]
fn whoever_has_a_key_acts_and_only_on_what_he_has_seen() {
    let network = Loopback::take();
    let host = network.host(1);
    let fake = node(&network);
    // The control plane stores only the digest of a token.
    let key = format!("quorate.ann.{}", "ab".repeat(32));
    fake.learn(|view| {
        let keys = &mut Arc::make_mut(&mut view.state).access.keys;
        let digest = Sha256::digest(&key).iter().map(|b| format!("{b:02x}")).collect();
        let made_at = WallMillis(1);
        let known = Key { role: Role::Operator, digest, until: None, made_at };
        keys.insert(KeyName::new("ann").unwrap(), known);
    });
    let _site = Site::of(&fake, &host);
    let mut browser = Browser::open(&format!("http://{host}:{PORT}/page"));
    browser.sees("a takes writes");
    assert_eq!(
        browser.value("document.querySelector('[data-act=switchover]')"),
        serde_json::Value::Null
    );
    browser.click("[data-act=sign-in]");
    browser.types("quorate.ann.wrong");
    browser.click("dialog .main");
    browser.sees("this key opens nothing");
    browser.types(&key);
    browser.click("dialog .main");
    browser.sees("ann (operator)");

    // The dry run is shown first and offers the best candidate.
    browser.click("[data-act=switchover]");
    browser.sees("Make b the primary?");
    assert!(fake.cluster().operation.is_none());
    // The epoch changes while the confirmation dialog is open.
    fake.change(|cluster| {
        cluster.epoch = Epoch(4);
        cluster.tenure.as_mut().unwrap().epoch = Epoch(4);
    });
    browser.click("dialog [data-go]");
    browser.sees("It was not done");
    browser.sees("epoch 4");
    assert!(fake.cluster().operation.is_none());
    browser.click("dialog [data-act=close]");
    let new = "document.getElementById('one').innerText.includes('epoch 4')";
    browser.until("the page shows the new epoch", SOON, new);

    browser.click("[data-act=pause]");
    browser.sees("Pause this cluster?");
    browser.click("dialog [data-go]");
    browser.sees("paused by ann");
    let paused = fake.cluster().paused.unwrap();
    assert!(paused.by == "ann" && paused.until.is_some(), "{paused:?}");
    assert_eq!(browser.problems, Vec::<String>::new());
}
