//! Tests every state of the web UI in a real browser, against fake nodes.

// Tests wait in real time.
#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quorate_api::InProcessClient;
use quorate_domain::member::replay::{BlockingSession, ReplayCause, ReplayStatus};
use quorate_domain::state::access::{ApiTokenRecord, Role};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::observation::MemberReport;
use quorate_domain::state::{ClusterPause, TenureStage};
use quorate_domain::status::view::ControllerInfo;
use quorate_harness::{Browser, Loopback, STEP_TIMEOUT};
use quorate_http::web_ui::WebUi;
use quorate_http::{HttpCaller, HttpPort, HttpRequest, HttpResponse};
use quorate_node::web_ui::NodeWebUi;
use quorate_types::pg_status::ClientLoad;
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
        clusters.update_all(|cluster| {
            for member in cluster.members.values_mut() {
                member.address = format!("{}:5432", network.host(1));
            }
        });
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
        runtime.spawn(pages.clone().record_activity());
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
            quorate_http::serve(connections, answer, Some(page), None, std::future::pending())
                .await;
        });
        WebUiServer(Some(runtime))
    }
}

impl Drop for WebUiServer {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

/// JavaScript expression for the text of the status banner.
const HEADLINE: &str = "document.getElementById('banner').textContent";
/// Selects what must be visible without scrolling: the product, the cluster and all member cells.
const ESSENTIALS: &str = ".brand, h1, #members th, #members td";

/// Modifies the latest report of every member.
fn update_reports(fake: &FakeNode, change: impl Fn(&mut MemberReport)) {
    fake.update_view(|view| {
        for cluster in Arc::make_mut(&mut view.clusters).values_mut() {
            for received in cluster.observations.members.values_mut() {
                change(Arc::make_mut(&mut received.report));
            }
        }
    });
}

#[test]
fn an_outage_is_red_and_the_members_stay_above_the_fold() {
    let network = Loopback::take();
    let host = network.host(1);
    let fake = fake_leader(&network);
    update_reports(&fake, |report| {
        report.about.postgresql = "17.4".to_owned();
        report.load = Some(ClientLoad { connections: 42, next_xid: 1000 });
        report.alarms = vec![Alarm::with_subject(AlarmCode::PendingRestart, "", "set `a_name`")];
    });
    let server = WebUiServer::start(&fake, &host);
    let mut browser = Browser::open(&format!("http://{host}:{PORT}/page"));
    browser.wait_for_text("17.4");
    browser.wait_for_text("42 on primary");
    browser.wait_for_text("a is accepting writes");
    // Equal warnings are merged, and backticks become code.
    browser.wait_for_text("a, b, c: pending-restart: set a_name");
    assert_eq!(browser.value("document.querySelector('#findings p code').textContent"), "a_name");
    // Only the control plane's panel names the Raft leader.
    assert_eq!(browser.value("/leader/i.test(document.getElementById('head').innerText)"), false);
    browser.wait_for_text("Raft leader");

    let paused = ClusterPause { by: "ann".to_owned(), at: WallMillis(1), until: None };
    fake.update_cluster(|cluster| cluster.paused = Some(paused));
    update_reports(&fake, |report| {
        report.problems = (1..=20).map(|n| format!("fault number {n}")).collect();
    });
    browser.wait_for_text("fault number 1");
    browser.wait_for_color("#banner", "amber");
    assert!(browser.is_above_the_fold(ESSENTIALS));

    // A failover is an outage from its first moment.
    let tenure = fake.cluster().tenure.clone();
    fake.update_cluster(|cluster| cluster.tenure.as_mut().unwrap().stage = TenureStage::Granted);
    browser.wait_for_text("a is being promoted");
    browser.wait_for_color("#banner", "red");
    assert!(browser.is_above_the_fold(ESSENTIALS));
    fake.update_cluster(|cluster| cluster.tenure = tenure);
    browser.wait_for_color("#banner", "amber");

    // A Raft leader without a majority gets no reports, which says nothing about the members.
    let mut observed = Arc::default();
    fake.update_view(|view| {
        observed = view.clusters.clone();
        for cluster in Arc::make_mut(&mut view.clusters).values_mut() {
            cluster.observations.members.clear();
        }
        view.controllers[1].last_contact = Some(Duration::from_secs(3));
    });
    browser.wait_for_text("n1 cannot reach n2");
    browser.wait_for_text("Next step: run systemctl status quorate on n2");
    assert_eq!(browser.value("document.querySelectorAll('#causes li, #findings li').length"), 1);
    assert!(browser.is_above_the_fold(ESSENTIALS));
    fake.update_view(|view| {
        view.clusters = observed;
        view.controllers[1].last_contact = Some(Duration::ZERO);
    });
    browser.wait_for_text("fault number 1");

    browser.resize(390, 844);
    assert_eq!(browser.value("document.documentElement.scrollWidth <= innerWidth"), true);

    // Stale data is red, whatever it says.
    drop(server);
    browser.wait_for_text("Connection lost");
    assert!(!browser.text().contains("Hint:"));
    browser.wait_for_color("#banner", "red");
    assert_eq!(browser.problems, Vec::<String>::new());
}

#[test]
fn every_state_is_shown_and_user_text_is_escaped() {
    let network = Loopback::take();
    let [first, second] = [1, 2].map(|n| network.host(n));
    let fake = fake_leader(&network);
    let server = WebUiServer::start(&fake, &first);
    let _other = WebUiServer::start(&fake, &second);
    let mut browser = Browser::open(&format!("http://{first}:{PORT}/"));
    browser.wait_for_text("a is primary, 2 of 2 standbys streaming");
    browser.wait_for_text("1.0 MB");
    browser.wait_for_text("b would be promoted");
    browser.wait_for_text("c: the disk is almost full");
    browser.wait_for_text("None yet.");

    // User names are shown as text, not interpreted as HTML.
    let markup = "<img src=x onerror=document.title=1><b>eve</b>";
    let paused = ClusterPause { by: markup.to_owned(), at: WallMillis(1), until: None };
    fake.update_cluster(|cluster| cluster.paused = Some(paused));
    browser.wait_for_text(&format!("paused by {markup}"));
    update_reports(&fake, |report| {
        let session = BlockingSession { application: markup.to_owned(), ..Default::default() };
        let cause = ReplayCause::Query { session: Some(session) };
        report.replay = Some(ReplayStatus { backlog_bytes: 15 << 30, cause, ..Default::default() });
    });
    browser.wait_for_text("Expected failover time: 4 min");
    browser.wait_for_text(&format!("application {markup:?}"));
    assert_eq!(browser.value("document.querySelectorAll('img, #banner b').length"), 0);
    update_reports(&fake, |report| report.replay = None);

    // When its node stops, the web UI continues with the next node.
    drop(server);
    fake.update_cluster(|cluster| cluster.paused = None);
    let gone = format!("!{HEADLINE}.includes('paused')");
    browser.until("the other node sends the state", STEP_TIMEOUT, &gone);
    browser.wait_for_text("for actions");

    // No controller is the leader.
    fake.update_view(|view| {
        view.leadership = Default::default();
        view.clusters = Arc::default();
    });
    browser.wait_for_text("no Raft leader; the last known primary is a");
    browser.wait_for_text("Next step: run systemctl status quorate on n2");
    browser.wait_for_color("#banner", "red");
    assert!(browser.is_above_the_fold(ESSENTIALS));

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
    browser.until("the least healthy cluster is first", STEP_TIMEOUT, worst);
    assert_eq!(browser.value("document.querySelectorAll('#clusters a').length"), 50);
    browser.value("document.getElementById('filter').focus()");
    browser.type_text("c7");
    browser.until(
        "the filter leaves one cluster",
        STEP_TIMEOUT,
        "document.querySelectorAll('#clusters a').length === 1",
    );

    fake.update_view(|view| Arc::make_mut(&mut view.state).clusters.clear());
    browser.wait_for_text("No clusters yet");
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
    browser.wait_for_text("a is primary");
    assert_eq!(
        browser.value("document.querySelector('[data-act=switchover]')"),
        serde_json::Value::Null
    );
    browser.click("[data-act=sign-in]");
    browser.type_text("quorate.ann.wrong");
    browser.click("dialog .main");
    browser.wait_for_text("invalid API token");
    browser.type_text(&key);
    browser.click("dialog .main");
    browser.wait_for_text("ann (operator)");

    // The dry run is shown first and offers the best candidate.
    browser.click("[data-act=switchover]");
    browser.wait_for_text("Switch over to b?");
    assert!(fake.cluster().operation.is_none());
    // The epoch changes while the confirmation dialog is open.
    fake.update_cluster(|cluster| {
        cluster.epoch = Epoch(4);
        cluster.tenure.as_mut().unwrap().epoch = Epoch(4);
    });
    browser.click("dialog [data-go]");
    browser.wait_for_text("The action failed");
    browser.wait_for_text("now on timeline 4");
    assert!(fake.cluster().operation.is_none());
    browser.click("dialog [data-act=close]");
    let new = "document.getElementById('one').innerText.includes('timeline 4')";
    browser.until("the web UI shows the new timeline", STEP_TIMEOUT, new);

    browser.click("[data-act=pause]");
    browser.wait_for_text("Pause this cluster?");
    browser.click("dialog [data-go]");
    browser.wait_for_text("paused by ann");
    let paused = fake.cluster().paused.unwrap();
    assert!(paused.by == "ann" && paused.until.is_some(), "{paused:?}");
    assert_eq!(browser.problems, Vec::<String>::new());
}
