//! Tests of the gRPC API and its client, with real connections to a fake node.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::sync::Arc;
use std::time::Duration;

use quorate_api::*;
use quorate_client::Client;
use quorate_domain::state::OperationOutcome;
use quorate_domain::state::access::{ApiTokenRecord, Role};
use quorate_domain::state::event::{Event, EventKind};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::status::view::{ControllerInfo, NodeView};
use quorate_pb::v1::control_plane_client::ControlPlaneClient;
use quorate_pb::{details, v1};
use quorate_types::{Epoch, KeyName, WallMillis, hex};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::fake_node::{FakeNode, FakeServer, ProposalMode, main_cluster, member};

/// Timeout for any wait in a test.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect("the call completes within the timeout")
}

async fn api(served: &FakeServer) -> ControlPlaneClient<Channel> {
    ControlPlaneClient::new(served.channel().await)
}

fn rules(status: &Status) -> Vec<String> {
    details::decode(status.details()).into_iter().map(|i| i.rule).collect()
}

fn switchover_to(target: &str) -> v1::SwitchoverRequest {
    let (cluster, target) = ("main".to_owned(), target.to_owned());
    v1::SwitchoverRequest { cluster, target, ..Default::default() }
}

#[tokio::test]
async fn leader_shows_committed_and_observed_state() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let request =
        v1::GetStatusRequest { cluster: String::new(), linearizable: true, glance: false };
    let response = api(&served).await.get_status(request).await.unwrap().into_inner();
    let status = response.status.unwrap();
    assert!(status.from_leader && *served.fake.barriers.lock().unwrap() == 1);
    let cluster = &status.clusters[0];
    assert_eq!((cluster.epoch, cluster.primary.as_str()), (3, "a"));
    assert_eq!(cluster.lease_age_ms, Some(230));
    assert_eq!(cluster.system_id, "7300000000000000001");
    assert_eq!(cluster.syncs[0].streaming, Some(2));
    let roles: Vec<v1::MemberRole> = cluster.members.iter().map(|m| m.role()).collect();
    use v1::MemberRole::{Primary, Standby};
    assert_eq!(roles, [Primary, Standby, Standby]);
    assert_eq!(cluster.members[1].lag_bytes, Some(0));
    assert_eq!(cluster.members[2].lag_bytes, Some(1 << 20));
    assert!(cluster.members[2].streaming && cluster.members[2].synchronous);
    assert_eq!(cluster.members[2].problems, ["the disk is almost full"]);
}

#[tokio::test]
async fn status_includes_the_summary_on_request() {
    let request = v1::GetStatusRequest { glance: true, ..Default::default() };
    let served = FakeServer::new(FakeNode::leader()).await;
    let status = api(&served).await.get_status(request.clone()).await.unwrap().into_inner().status;
    let status = status.unwrap();
    let summary = status.clusters[0].glance.clone().unwrap();
    assert!(summary.sentence.contains(": a is primary, 2 of 2 standbys streaming,"), "{summary:?}");
    assert!(status.clusters[0].members[1..].iter().all(|member| member.synchronous));
    assert!(summary.successors[0].next && summary.successors[0].member == "b");
    assert!(status.findings.iter().any(|found| found.check == "control-plane.voters"));
    assert_eq!(status.clusters[0].members[1].wanted(), v1::MemberRole::Standby);
    let plain = api(&served).await.get_status(v1::GetStatusRequest::default()).await.unwrap();
    assert_eq!(plain.into_inner().status.unwrap().clusters[0].glance, None);

    let served = FakeServer::new(FakeNode::follower_of(None)).await;
    let status = api(&served).await.get_status(request).await.unwrap().into_inner().status;
    let summary = status.unwrap().clusters[0].glance.clone().unwrap();
    assert_eq!((summary.standing(), summary.successors.len()), (v1::Standing::Unknown, 0));
}

#[tokio::test]
async fn request_with_a_stale_epoch_is_refused() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let at_epoch =
        |expect_epoch| v1::SwitchoverRequest { expect_epoch, dry_run: true, ..switchover_to("b") };
    let refused = api.switchover(at_epoch(2)).await.unwrap_err();
    assert_eq!(
        (refused.code(), rules(&refused)),
        (Code::Aborted, vec!["epoch.current".to_owned()])
    );
    let pause =
        v1::PauseRequest { cluster: "main".to_owned(), expect_epoch: 2, ..Default::default() };
    assert_eq!(rules(&api.pause(pause).await.unwrap_err()), ["epoch.current"]);
    let (cluster, expect_epoch) = ("main".to_owned(), 2);
    let failover = v1::FailoverRequest {
        cluster: cluster.clone(),
        accept_data_loss: true,
        expect_epoch,
        ..Default::default()
    };
    assert_eq!(rules(&api.failover(failover).await.unwrap_err()), ["epoch.current"]);
    let restore = v1::RestoreRequest {
        cluster: cluster.clone(),
        member: "b".to_owned(),
        expect_epoch,
        ..Default::default()
    };
    assert_eq!(rules(&api.restore(restore).await.unwrap_err()), ["epoch.current"]);
    let remove = v1::RemoveClusterRequest { cluster, force: true, ..Default::default() };
    let stale = v1::RemoveClusterRequest { expect_epoch, ..remove.clone() };
    assert_eq!(rules(&api.remove_cluster(stale).await.unwrap_err()), ["epoch.current"]);
    let other = v1::RemoveClusterRequest { expect_system_id: Some(String::new()), ..remove };
    assert!(api.remove_cluster(other).await.unwrap_err().message().contains("expect_system_id"));
    api.switchover(at_epoch(3)).await.unwrap();
}

#[tokio::test]
async fn stale_report_shows_unknown_and_the_last_role() {
    let served = FakeServer::new(FakeNode::leader()).await;
    served.fake.update_view(|view| view.now = view.now.plus(Duration::from_secs(5)));
    let request = v1::GetStatusRequest::default();
    let response = api(&served).await.get_status(request).await.unwrap().into_inner();
    let status = response.status.unwrap();
    let b = &status.clusters[0].members[1];
    assert_eq!(b.role(), v1::MemberRole::Unknown);
    assert_eq!(b.last_role(), v1::MemberRole::Standby);
    assert_eq!(b.reachability(), v1::Reachability::Silent);
    assert!(!b.streaming && b.lag_bytes.is_none());
}

#[tokio::test]
async fn follower_serves_stale_reads_and_redirects_the_rest() {
    let leader = "10.1.1.1:7401".parse().unwrap();
    let served = FakeServer::new(FakeNode::follower_of(Some(leader))).await;
    let mut api = api(&served).await;
    let request =
        v1::GetStatusRequest { cluster: "main".to_owned(), linearizable: false, glance: false };
    let status = api.get_status(request).await.unwrap().into_inner().status.unwrap();
    assert!(!status.from_leader && status.clusters[0].primary == "a");
    assert_eq!(status.clusters[0].members[0].reachability(), v1::Reachability::Unknown);

    let mut refused = vec![api.switchover(switchover_to("b")).await.unwrap_err()];
    let linearizable =
        v1::GetStatusRequest { cluster: String::new(), linearizable: true, glance: false };
    refused.push(api.get_status(linearizable).await.unwrap_err());
    let newest = v1::HistoryRequest {
        cluster: "main".to_owned(),
        after_event: 0,
        limit: 1,
        linearizable: true,
    };
    refused.push(api.history(newest).await.unwrap_err());
    let explain = v1::ExplainRequest { cluster: "main".to_owned() };
    refused.push(api.explain(explain).await.unwrap_err());
    let watch = v1::WatchStatusRequest { from_leader: true, ..Default::default() };
    refused.push(api.watch_status(watch).await.unwrap_err());
    for status in refused {
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(rules(&status), ["leader.here"]);
        assert_eq!(status.metadata().get(LEADER_HEADER).unwrap(), "10.1.1.1:7401");
    }
}

#[tokio::test]
async fn malformed_requests_name_the_field() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let field = |status: Status| {
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        details::decode(status.details())[0].field.clone()
    };
    assert_eq!(field(api.switchover(switchover_to("B'; --")).await.unwrap_err()), "target");
    let by = v1::SwitchoverRequest { requested_by: "\n".to_owned(), ..switchover_to("b") };
    assert_eq!(field(api.switchover(by).await.unwrap_err()), "requested_by");
    let long = v1::GetStatusRequest { cluster: "a".repeat(41), linearizable: false, glance: false };
    assert_eq!(field(api.get_status(long).await.unwrap_err()), "cluster");
    let limit = v1::HistoryRequest {
        cluster: "main".to_owned(),
        limit: 401,
        after_event: 0,
        linearizable: false,
    };
    assert_eq!(field(api.history(limit).await.unwrap_err()), "limit");
    let absent = v1::ExplainRequest { cluster: "other".to_owned() };
    let status = api.explain(absent).await.unwrap_err();
    assert_eq!((status.code(), rules(&status)), (Code::NotFound, vec!["cluster.exists".into()]));
    assert!(status.message().contains("main"), "{status}");
    assert_eq!(
        *served.fake.barriers.lock().unwrap(),
        1,
        "only the last request reaches the read barrier"
    );
}

#[tokio::test]
async fn an_oversized_message_is_refused() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let cluster = "a".repeat(REQUEST_BYTES_MAX + 1);
    let request = v1::GetStatusRequest { cluster, linearizable: false, glance: false };
    let status = api(&served).await.get_status(request).await.unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange, "{status}");
}

#[tokio::test]
async fn control_plane_header_is_optional_but_must_match() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let named = |name: &'static str| {
        let mut request = Request::new(v1::GetStatusRequest::default());
        request.metadata_mut().insert(CONTROL_PLANE_HEADER, name.parse().unwrap());
        request
    };
    assert!(api.get_status(v1::GetStatusRequest::default()).await.is_ok());
    assert!(api.get_status(named("demo")).await.is_ok());
    let status = api.get_status(named("prod")).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    assert_eq!(rules(&status), ["control-plane.same"]);
}

/// The control plane leadership moves automatically soon after a change of primary. A switchover
/// requested at that moment must not be refused because no member has reported yet.
#[tokio::test]
async fn new_leader_waits_for_the_first_reports() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let observed = served.fake.view().clusters.clone();
    served.fake.update_view(|view| {
        view.leadership.since = view.now;
        view.clusters = Default::default();
    });
    let mut api = api(&served).await;
    let pending = tokio::spawn(async move { api.switchover(switchover_to("b")).await });
    // Wait for the read barrier, after which the request checks the members.
    while *served.fake.barriers.lock().unwrap() == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    served.fake.update_view(|view| view.clusters = observed);
    let response = with_timeout(pending).await.unwrap().unwrap().into_inner();
    assert_eq!(response.operation.unwrap().target, "b");
}

/// Removing a member also waits for the first reports to a new leader.
#[tokio::test]
async fn new_leader_waits_for_the_reports_of_all_standbys() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let observed = served.fake.view().clusters.clone();
    served.fake.update_view(|view| {
        view.leadership.since = view.now;
        view.clusters = Default::default();
    });
    let mut api = api(&served).await;
    let (cluster, member) = ("main".to_owned(), "c".to_owned());
    let request = v1::RemoveMemberRequest { cluster, member, dry_run: true, ..Default::default() };
    let pending = tokio::spawn(async move { api.remove_member(request).await });
    while *served.fake.barriers.lock().unwrap() == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    served.fake.update_view(|view| view.clusters = observed);
    let response = with_timeout(pending).await.unwrap().unwrap().into_inner();
    assert_eq!(response.problems, vec![]);
}

#[tokio::test]
async fn a_dry_run_changes_nothing() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let before = served.fake.cluster();
    let dry = |target: &str| v1::SwitchoverRequest { dry_run: true, ..switchover_to(target) };
    let response = api.switchover(dry("b")).await.unwrap().into_inner();
    assert_eq!(
        (response.target.as_str(), response.operation, response.problems),
        ("b", None, vec![])
    );
    let response = api.switchover(dry("a")).await.unwrap().into_inner();
    assert_eq!(response.problems[0].rule, "switchover.target-is-standby");
    let failover =
        v1::FailoverRequest { cluster: "main".into(), dry_run: true, ..Default::default() };
    let response = api.failover(failover).await.unwrap().into_inner();
    assert_eq!(response.problems[0].rule, "failover.primary-gone");
    assert_eq!(served.fake.cluster(), before);
}

/// Waits until a request that did not wait for better reports would have been refused.
async fn wait_for_checks_to_start(fake: &FakeNode) {
    // The read barrier comes directly before the checks.
    while *fake.barriers.lock().unwrap() == 0 {
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Sets whether the primary's report lists `b` as streaming. Either way, `b` streamed just now.
fn primary_sees_b_streaming(fake: &FakeNode, streaming: bool) {
    use quorate_domain::state::observation::MemberCondition;
    fake.update_view(|view| {
        let now = view.now;
        let clusters = Arc::make_mut(&mut view.clusters);
        let observed = &mut clusters.get_mut(&main_cluster()).unwrap().observations;
        observed.last_streaming.insert(member("b"), now);
        match &mut Arc::make_mut(&mut observed.members.get_mut(&member("a")).unwrap().report)
            .condition
        {
            MemberCondition::Primary(a) => {
                a.standbys.get_mut(&member("b")).unwrap().streaming = streaming
            }
            other => panic!("a is not the primary: {other:?}"),
        }
    });
}

#[tokio::test]
async fn a_switchover_waits_for_a_standby_that_is_reconnecting() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    primary_sees_b_streaming(&served.fake, false);
    let reconnect = async {
        wait_for_checks_to_start(&served.fake).await;
        primary_sees_b_streaming(&served.fake, true);
    };
    let (response, ()) =
        with_timeout(async { tokio::join!(api.switchover(switchover_to("b")), reconnect) }).await;
    assert_eq!(response.unwrap().into_inner().target, "b");
}

#[tokio::test]
async fn a_switchover_waits_for_a_standby_whose_agent_restarted() {
    use quorate_domain::state::observation::MemberCondition;
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let swap_condition_of_b = |condition: &mut MemberCondition| {
        served.fake.update_view(|view| {
            let clusters = Arc::make_mut(&mut view.clusters);
            let observed = &mut clusters.get_mut(&main_cluster()).unwrap().observations;
            let report = Arc::make_mut(&mut observed.members.get_mut(&member("b")).unwrap().report);
            std::mem::swap(&mut report.condition, condition);
        });
    };
    primary_sees_b_streaming(&served.fake, true);
    let mut condition = MemberCondition::Unknown;
    swap_condition_of_b(&mut condition);
    served.fake.update_view(|view| {
        let state = view.state.cluster(&main_cluster()).unwrap();
        let observed = &view.clusters.get(&main_cluster()).unwrap().observations;
        assert!(quorate_domain::plan::standby_is_reconnecting(state, observed, view.now));
    });
    let report = async {
        wait_for_checks_to_start(&served.fake).await;
        swap_condition_of_b(&mut condition);
    };
    let (response, ()) =
        with_timeout(async { tokio::join!(api.switchover(switchover_to("b")), report) }).await;
    assert_eq!(response.unwrap().into_inner().target, "b");
}

#[tokio::test]
async fn a_switchover_is_refused_if_the_standby_does_not_reconnect() {
    let served = FakeServer::new(FakeNode::leader()).await;
    primary_sees_b_streaming(&served.fake, false);
    let refused =
        with_timeout(api(&served).await.switchover(switchover_to("b"))).await.unwrap_err();
    assert_eq!(rules(&refused), ["switchover.target-streams"]);
}

#[tokio::test]
async fn a_new_leader_waits_for_a_renewal_before_it_accepts_a_failover() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let set_lease_age = |age| {
        served.fake.update_view(|view| {
            Arc::make_mut(&mut view.clusters).get_mut(&main_cluster()).unwrap().lease_age = age;
        });
    };
    set_lease_age(None);
    let renew = async {
        wait_for_checks_to_start(&served.fake).await;
        set_lease_age(Some(Duration::ZERO));
    };
    let request = v1::FailoverRequest { cluster: "main".into(), ..Default::default() };
    let (response, ()) = with_timeout(async { tokio::join!(api.failover(request), renew) }).await;
    assert_eq!(rules(&response.unwrap_err()), ["failover.primary-gone"]);
}

#[tokio::test]
async fn switchover_reports_precondition_and_proposal_errors() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let status = api.switchover(switchover_to("a")).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert_eq!(rules(&status), ["switchover.target-is-standby"]);
    assert_eq!(api.switchover(switchover_to("zz")).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(served.fake.cluster().next_operation, 1);

    *served.fake.proposals.lock().unwrap() = ProposalMode::Unavailable;
    let status = api.switchover(switchover_to("b")).await.unwrap_err();
    assert_eq!(
        (status.code(), rules(&status)),
        (Code::Unavailable, vec!["leader.available".into()])
    );

    *served.fake.proposals.lock().unwrap() = ProposalMode::Apply;
    let started = api.switchover(switchover_to("b")).await.unwrap().into_inner().operation.unwrap();
    assert_eq!((started.id, started.state()), (1, v1::OperationState::Running));
    assert_eq!((started.requested_by.as_str(), started.target.as_str()), ("api", "b"));
    let status = api.switchover(switchover_to("c")).await.unwrap_err();
    assert_eq!(rules(&status), ["operation.one-at-a-time"]);
}

fn finish(fake: &FakeNode, outcome: OperationOutcome) {
    use quorate_domain::Command;
    use quorate_domain::state::command::Change;
    let operation = fake.cluster().operation.unwrap().id;
    let change = Change::FinishOperation { operation, outcome };
    let command = Command { cluster: main_cluster(), at: WallMillis(9), change };
    let mut state = quorate_domain::ControlState::clone(&fake.view().state);
    let position = quorate_domain::apply::RaftPosition { term: 7, index: 9 };
    quorate_domain::apply(&mut state, position, &command);
    fake.update_cluster(|c| *c = (*state.clusters[&main_cluster()]).clone());
}

#[tokio::test]
async fn wait_returns_when_the_operation_finishes() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let request = v1::SwitchoverRequest { wait: true, timeout_ms: 60_000, ..switchover_to("b") };
    let mut waiting = api.clone();
    let response = tokio::spawn(async move { waiting.switchover(request).await });
    let mut view = served.fake.watch_view();
    let started = |v: &Arc<NodeView>| v.state.clusters[&main_cluster()].operation.is_some();
    drop(with_timeout(view.wait_for(started)).await.unwrap());
    finish(&served.fake, OperationOutcome::Done { primary: member("b") });
    let done = with_timeout(response).await.unwrap().unwrap().into_inner().operation.unwrap();
    assert_eq!((done.state(), done.primary.as_str()), (v1::OperationState::Done, "b"));

    let by_number = |operation| v1::GetOperationRequest { cluster: "main".into(), operation };
    for id in [0, 1] {
        let found = api.get_operation(by_number(id)).await.unwrap().into_inner();
        assert_eq!(found.operation, Some(done.clone()));
    }
    let status = api.get_operation(by_number(7)).await.unwrap_err();
    assert_eq!((status.code(), rules(&status)), (Code::NotFound, vec!["operation.exists".into()]));

    // An operation that does not finish in time is returned as running.
    let request = v1::SwitchoverRequest { wait: true, timeout_ms: 1, ..switchover_to("b") };
    let response = with_timeout(api.switchover(request)).await.unwrap().into_inner();
    assert_eq!(response.operation.unwrap().state(), v1::OperationState::Running);
}

/// A script that connects right after `hactl switchover` must find a primary that accepts writes.
#[tokio::test]
async fn operation_is_reported_done_only_once_the_primary_accepts_writes() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let set_opening = |opening| {
        served.fake.update_view(|view| {
            let cluster = Arc::make_mut(&mut view.clusters).get_mut(&main_cluster()).unwrap();
            let observed = cluster.observations.members.get_mut(&member("a")).unwrap();
            Arc::make_mut(&mut observed.report).service.opening = opening;
        });
    };
    let mut api = api(&served).await;
    api.switchover(switchover_to("b")).await.unwrap();
    set_opening(true);
    finish(&served.fake, OperationOutcome::Done { primary: member("a") });
    let request = v1::GetOperationRequest { cluster: "main".into(), operation: 1 };
    let mut response = std::pin::pin!(api.get_operation(request));
    assert!(timeout(Duration::from_millis(200), &mut response).await.is_err());
    set_opening(false);
    let operation = with_timeout(response).await.unwrap().into_inner().operation.unwrap();
    assert_eq!(operation.state(), v1::OperationState::Done);
}

#[tokio::test]
async fn status_watch_sends_changes_and_heartbeats_until_shutdown() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let request = v1::WatchStatusRequest { heartbeat_ms: 500, ..Default::default() };
    let mut stream = api(&served).await.watch_status(request).await.unwrap().into_inner();
    let first = with_timeout(stream.message()).await.unwrap().unwrap();
    assert!(!first.heartbeat && first.status.unwrap().clusters[0].primary == "a");
    assert!(with_timeout(stream.message()).await.unwrap().unwrap().heartbeat);
    served.fake.update_cluster(|c| c.epoch = Epoch(4));
    let changed = async {
        loop {
            let message = stream.message().await.unwrap().unwrap();
            if !message.heartbeat {
                return message.status.unwrap().clusters[0].epoch;
            }
        }
    };
    assert_eq!(with_timeout(changed).await, 4);
    served.shutdown.send_replace(true);
    let end = async {
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                other => return other.unwrap_err(),
            }
        }
    };
    assert_eq!(with_timeout(end).await.code(), Code::Unavailable);
    drop(stream);
    with_timeout(served.join()).await;
}

#[tokio::test]
async fn history_pages_and_follows() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let page = |after_event, limit| v1::HistoryRequest {
        cluster: "main".into(),
        after_event,
        limit,
        linearizable: false,
    };
    let ids = |a: v1::HistoryResponse| a.events.iter().map(|e| e.id).collect::<Vec<_>>();
    let newest = api.history(page(0, 2)).await.unwrap().into_inner();
    assert_eq!((newest.oldest_event, ids(newest)), (1, vec![4, 5]));
    assert_eq!(ids(api.history(page(1, 2)).await.unwrap().into_inner()), [2, 3]);

    let request = v1::WatchHistoryRequest { cluster: "main".into(), after_event: 4 };
    let mut stream = api.watch_history(request).await.unwrap().into_inner();
    let first = with_timeout(stream.message()).await.unwrap().unwrap().event.unwrap();
    assert_eq!(first.id, 5);
    assert_eq!(first.kind, Some(v1::event::Kind::Activated(v1::Activated { member: "a".into() })));
    served.fake.update_cluster(|c| {
        let kind = EventKind::StopProven { closed: Epoch(3), member: member("a") };
        c.history.push_back(Event::new(6, WallMillis(6), Epoch(3), kind));
    });
    let next = with_timeout(stream.message()).await.unwrap().unwrap().event.unwrap();
    assert_eq!(next.id, 6);
    assert!(matches!(next.kind, Some(v1::event::Kind::StopProven(_))));
}

#[tokio::test]
async fn more_proxies_than_status_watches_get_their_routes_and_only_changes() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut streams = Vec::new();
    for _ in 0..=WATCHES_MAX {
        let clusters = vec!["main".to_owned(), "absent".to_owned()];
        let request = v1::WatchRoutesRequest { clusters, replay_lag: false };
        let mut stream = api(&served).await.watch_routes(request).await.unwrap().into_inner();
        let first = with_timeout(stream.message()).await.unwrap().unwrap();
        let routes: Vec<_> = first.clusters.iter().map(|c| (&*c.name, &*c.primary)).collect();
        assert_eq!(routes, [("main", "a")]);
        streams.push(stream);
    }
    let heartbeat = with_timeout(streams[0].message()).await.unwrap().unwrap();
    assert_eq!(heartbeat, v1::WatchRoutesResponse::default());

    // The members' reports expire.
    served.fake.update_view(|view| view.now = view.now.plus(Duration::from_secs(5)));
    served.fake.announce_observations();
    for stream in &mut streams {
        let changed = with_timeout(async {
            loop {
                if let Some(cluster) = stream.message().await.unwrap().unwrap().clusters.pop() {
                    break cluster;
                }
            }
        });
        assert_eq!(changed.await.members[1].reachability(), v1::Reachability::Silent);
    }
}

#[tokio::test]
async fn watches_are_limited_and_released() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let request = || v1::WatchHistoryRequest { cluster: "main".into(), after_event: 0 };
    let mut streams = Vec::new();
    // Use several connections, because HTTP/2 limits the streams per connection.
    let mut more = Vec::new();
    for _ in 0..4 {
        more.push(ControlPlaneClient::new(served.channel().await));
    }
    for i in 0..WATCHES_MAX {
        streams.push(with_timeout(more[i % 4].watch_history(request())).await.unwrap());
    }
    let status = with_timeout(api.watch_history(request())).await.unwrap_err();
    assert_eq!(
        (status.code(), rules(&status)),
        (Code::ResourceExhausted, vec!["watch.bound".into()])
    );
    streams.clear();
    let again = async {
        while api.watch_history(request()).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    with_timeout(again).await;
}

#[tokio::test]
async fn idle_and_stalled_streams_end_with_their_permission() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let key = |name: &str| KeyName::new(name).unwrap();
    let token = |name: &str| format!("quorate.{name}.00");
    let bearer = |name: &str| format!("Bearer {}", token(name)).parse().unwrap();
    served.fake.update_view(|view| {
        for name in ["kept", "removed", "expired"] {
            let digest = hex::encode(Sha256::digest(token(name)));
            let record =
                ApiTokenRecord { role: Role::Viewer, digest, until: None, made_at: WallMillis(0) };
            Arc::make_mut(&mut view.state).access.keys.insert(key(name), record);
        }
    });
    let watch = async |channel: &Channel, name: Option<&str>| {
        let mut request =
            Request::new(v1::WatchStatusRequest { heartbeat_ms: 60_000, ..Default::default() });
        if let Some(name) = name {
            request.metadata_mut().insert("authorization", bearer(name));
        }
        let mut api = ControlPlaneClient::new(channel.clone());
        with_timeout(api.watch_status(request)).await.map(tonic::Response::into_inner)
    };
    let channel = served.channel().await;
    let _kept = watch(&channel, Some("kept")).await.unwrap();
    let mut idle = Vec::new();
    for (name, rule) in [
        (None, "access.closed"),
        (Some("removed"), "access.key"),
        (Some("expired"), "access.key-ended"),
    ] {
        idle.push((watch(&channel, name).await.unwrap(), rule));
    }
    let endpoint = Channel::from_shared(format!("http://{}", served.address)).unwrap();
    let narrow = endpoint.initial_stream_window_size(1).connect().await.unwrap();
    let _stalled = watch(&narrow, Some("removed")).await.unwrap();

    served.fake.update_view(|view| {
        let access = &mut Arc::make_mut(&mut view.state).access;
        access.closed = true;
        access.keys.remove(&key("removed"));
        access.keys.get_mut(&key("expired")).unwrap().until = Some(WallMillis(1));
    });
    for (mut stream, rule) in idle {
        let refusal = with_timeout(async {
            loop {
                match stream.message().await {
                    Ok(message) => assert!(message.is_some(), "{rule}: ended without a reason"),
                    Err(refusal) => return refusal,
                }
            }
        });
        assert_eq!(rules(&refusal.await), [rule]);
    }
    // The stalled stream has released its permit, and the permitted one has not.
    // History watches take the other permits, because hundreds of status watches keep a core busy.
    let channels = [channel, served.channel().await, served.channel().await];
    let mut others = Vec::new();
    for i in 1..WATCHES_MAX {
        let mut api = ControlPlaneClient::new(channels[i % 3].clone());
        let stream = with_timeout(async {
            loop {
                let mut request = Request::new(v1::WatchHistoryRequest {
                    cluster: "main".into(),
                    after_event: 0,
                });
                request.metadata_mut().insert("authorization", bearer("kept"));
                match api.watch_history(request).await {
                    Ok(stream) => return stream,
                    Err(refusal) => assert_eq!(rules(&refusal), ["watch.bound"]),
                }
            }
        });
        others.push(stream.await);
    }
    assert_eq!(rules(&watch(&channels[0], Some("kept")).await.unwrap_err()), ["watch.bound"]);
}

#[tokio::test]
async fn oversized_lists_and_names_of_proxies_are_refused() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let field = |refusal: Status| details::decode(refusal.details()).remove(0).field;
    for (name, cluster, count, refused) in
        [(200, 4, 1000, ""), (201, 4, 1, "name"), (1, 4, 1001, "clusters"), (1, 999, 1, "cluster")]
    {
        let (name, clusters) = ("p".repeat(name), vec!["c".repeat(cluster); count]);
        let request = v1::WatchProxyCommandsRequest { name, process: 1, clusters };
        let refusal = api.watch_proxy_commands(request).await.err();
        assert_eq!(refusal.map(field).unwrap_or_default(), refused);
    }
    for (clusters, sessions, usage, name, refused) in [
        (1, 30, 1000, 200, ""),
        (1001, 0, 0, 1, "proxy.clusters"),
        (1, 51, 0, 1, "sessions"),
        (1, 0, 1001, 1, "usage"),
        (1, 1, 0, 9000, ""),
        (1, 1, 0, 10_001, "sessions"),
        (1, 0, 1, 201, "usage.user"),
    ] {
        let session = v1::ProxySession { application: "a".repeat(name), ..Default::default() };
        let cluster = v1::ProxyCluster { sessions: vec![session; sessions], ..Default::default() };
        let proxy = Some(v1::Proxy {
            name: "p".into(),
            process: 1,
            clusters: vec![cluster; clusters],
            ..Default::default()
        });
        let usage = vec![v1::PoolUsage { user: "u".repeat(name), ..Default::default() }; usage];
        let request = v1::ReportClientsRequest { proxy, usage, accepts_commands: true };
        assert_eq!(api.report_clients(request).await.err().map(field).unwrap_or_default(), refused);
    }
    let result =
        Some(v1::ProxyResult { pools: vec![Default::default(); 5001], ..Default::default() });
    let request = v1::ReportProxyResultRequest { result, ..Default::default() };
    assert_eq!(field(api.report_proxy_result(request).await.unwrap_err()), "result.pools");
    let clients = vec![v1::ProxyClient { user: "u".repeat(201), ..Default::default() }];
    let result = Some(v1::ProxyResult { clients, ..Default::default() });
    let request = v1::ReportProxyResultRequest { result, ..Default::default() };
    assert_eq!(field(api.report_proxy_result(request).await.unwrap_err()), "result.clients");
    let request = v1::ForwardCancelRequest {
        cluster: "main".into(),
        secret: vec![0; 257],
        ..Default::default()
    };
    assert_eq!(field(api.forward_cancel(request).await.unwrap_err()), "secret");
}

#[tokio::test]
async fn explain_and_connection() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let request = v1::ExplainRequest { cluster: "main".to_owned() };
    let response = api.explain(request).await.unwrap().into_inner();
    assert_eq!(response.summary, "a is primary on timeline 3, accepting writes");
    assert_eq!(
        (response.findings[0].rule.as_str(), response.findings[0].epoch),
        ("member.problem", 3)
    );
    assert_eq!(response.findings[0].member, "c");

    served.fake.update_cluster(|c| c.tenure.as_mut().unwrap().member = member("b"));
    let request = v1::GetConnectionRequest { cluster: "main".to_owned() };
    let hosts = api.get_connection(request).await.unwrap().into_inner().hosts;
    let order: Vec<&str> = hosts.iter().map(|h| h.member.as_str()).collect();
    assert_eq!(order, ["b", "a", "c"]);
    assert_eq!((hosts[0].host.as_str(), hosts[0].port, hosts[0].primary), ("10.0.0.2", 5432, true));
}

#[tokio::test]
async fn health_serves_until_the_shutdown() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut health = HealthClient::new(served.channel().await);
    use tonic_health::pb::health_check_response::ServingStatus;
    for service in ["", "quorate.v1.ControlPlane"] {
        let request = HealthCheckRequest { service: service.to_owned() };
        let response = health.check(request).await.unwrap().into_inner();
        assert_eq!(response.status(), ServingStatus::Serving);
    }
    let other = HealthCheckRequest { service: "other".to_owned() };
    assert_eq!(health.check(other).await.unwrap_err().code(), Code::NotFound);
    let all = HealthCheckRequest { service: String::new() };
    let mut watch = health.watch(all).await.unwrap().into_inner();
    assert_eq!(
        with_timeout(watch.message()).await.unwrap().unwrap().status(),
        ServingStatus::Serving
    );
    served.shutdown.send_replace(true);
    assert_eq!(
        with_timeout(watch.message()).await.unwrap().unwrap().status(),
        ServingStatus::NotServing
    );
    assert!(with_timeout(watch.message()).await.unwrap().is_none());
}

#[tokio::test]
async fn reflection_lists_the_services() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut reflection = ServerReflectionClient::new(served.channel().await);
    let ask = |request| tonic_reflection::pb::v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    };
    let requests = tokio_stream::iter([
        ask(MessageRequest::ListServices(String::new())),
        ask(MessageRequest::FileContainingSymbol("quorate.v1.ControlPlane".to_owned())),
    ]);
    let mut answers = reflection.server_reflection_info(requests).await.unwrap().into_inner();
    let mut next =
        async || with_timeout(answers.message()).await.unwrap().unwrap().message_response;
    let Some(MessageResponse::ListServicesResponse(list)) = next().await else { panic!() };
    let names: Vec<String> = list.service.into_iter().map(|s| s.name).collect();
    for name in ["quorate.v1.ControlPlane", "grpc.health.v1.Health"] {
        assert!(names.iter().any(|n| n == name), "{name} is not in {names:?}");
    }
    assert!(matches!(next().await, Some(MessageResponse::FileDescriptorResponse(_))));
}

#[tokio::test]
async fn client_follows_a_redirect_to_the_leader() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let follower = FakeServer::new(FakeNode::follower_of(Some(leader.address))).await;
    let mut client = Client::new(&[follower.address.to_string()], TIMEOUT).unwrap();
    assert!(client.status("main").await.unwrap().from_leader);
    let started = client.switchover(switchover_to("b")).await.unwrap().operation.unwrap();
    finish(&leader.fake, OperationOutcome::Failed { why: "it was given up".to_owned() });
    let ended = with_timeout(client.follow(started)).await.unwrap();
    assert_eq!(ended.failure, "it was given up");
}

/// A follower that serves a Unix socket and forwards calls to a leader.
struct Relay {
    follower: Arc<FakeNode>,
    leader: FakeServer,
    socket: String,
    _dir: tempfile::TempDir,
}

impl Relay {
    async fn new() -> Self {
        let leader = FakeServer::new(FakeNode::leader()).await;
        let api_of = |node: Arc<FakeNode>| routes(node, leader.shutdown.subscribe()).unwrap();
        let follower = FakeNode::follower_of(None);
        *follower.forward_target.lock().unwrap() = Some(api_of(leader.fake.clone()));
        let dir = quorate_testkit::scratch::dir();
        let path = dir.path().join(quorate_net::API_SOCKET);
        tokio::spawn(quorate_net::serve_socket(
            quorate_net::bind_socket(&path).unwrap(),
            api_of(follower.clone()),
            quorate_net::NodeIdentity::new("demo", "secret").unwrap(),
            std::future::pending::<()>(),
        ));
        let socket = format!("{}{}", quorate_net::SOCKET, path.display());
        Self { follower, leader, socket, _dir: dir }
    }

    fn client(&self) -> Client {
        Client::new(std::slice::from_ref(&self.socket), TIMEOUT).unwrap()
    }

    fn in_process_client(&self) -> InProcessClient {
        InProcessClient::new(self.follower.clone(), self.leader.shutdown.subscribe(), 0)
    }

    fn forget_voter(&self, name: &str) {
        self.follower.update_view(|view| view.controllers.retain(|voter| voter.name != name));
    }
}

fn linearizable_status() -> v1::GetStatusRequest {
    v1::GetStatusRequest { linearizable: true, ..Default::default() }
}

/// A joining node lists the controllers of its configuration file, including itself, until it
/// receives the Raft membership, in which it is not a voter yet.
#[tokio::test]
async fn relayed_call_skips_a_controller_that_is_no_longer_listed() {
    let relay = Relay::new().await;
    let (mut client, mut attempts) = (relay.client(), 0);
    let response = client.read(|mut connection| {
        attempts += 1;
        // The client fetches the list after its first attempt.
        if attempts == 2 {
            relay.forget_voter("n2");
        }
        async move { connection.get_status(linearizable_status()).await }
    });
    assert!(response.await.unwrap().status.unwrap().from_leader);
    assert_eq!(attempts, 3, "the socket, n2 and n1 are called");
}

#[tokio::test]
async fn relayed_in_process_call_skips_a_controller_that_is_no_longer_listed() {
    let relay = Relay::new().await;
    let (name, address) = ("n3".to_owned(), "127.0.0.3:1".to_owned());
    let removed = ControllerInfo { id: 3, name, address, ..ControllerInfo::default() };
    relay.follower.update_view(|view| view.controllers.insert(0, removed));
    let client = relay.in_process_client();
    let response = client.at_leader(linearizable_status(), |mut connection, request| {
        relay.forget_voter("n3");
        async move { connection.get_status(request).await }
    });
    assert!(response.await.unwrap().into_inner().status.unwrap().from_leader);
}

/// A node that receives the Raft log from its start has an old membership at first.
#[tokio::test]
async fn relayed_call_reaches_a_leader_that_is_not_listed_yet() {
    let relay = Relay::new().await;
    relay.follower.update_view(|view| view.leadership.leader = Some(view.controllers.remove(0)));
    assert!(relay.client().status("main").await.unwrap().from_leader);
    let client = relay.in_process_client();
    let response = client.at_leader(linearizable_status(), |mut connection, request| async move {
        connection.get_status(request).await
    });
    assert!(response.await.unwrap().into_inner().status.unwrap().from_leader);
}

#[tokio::test]
async fn relayed_call_to_an_unknown_address_of_the_caller_is_invalid() {
    let relay = Relay::new().await;
    let endpoint = quorate_client::beyond(&relay.socket, "127.0.0.9:1");
    let result = relay.client().of_one(&endpoint, TIMEOUT).status("main").await;
    let Err(quorate_client::Error::Refused(refusal)) = result else { panic!("{result:?}") };
    assert_eq!(refusal.code, Code::InvalidArgument);
    assert_eq!(refusal.infos[0].rule, "access.target");
}

#[tokio::test]
async fn client_finds_its_operation_after_an_unknown_outcome() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    *leader.fake.proposals.lock().unwrap() = ProposalMode::UnknownOutcome;
    let mut client = Client::new(&[leader.address.to_string()], TIMEOUT).unwrap();
    let request = v1::SwitchoverRequest { requested_by: "me".to_owned(), ..switchover_to("b") };
    let found = with_timeout(client.switchover(request)).await.unwrap().operation.unwrap();
    assert_eq!((found.id, found.requested_by.as_str()), (1, "me"));
    assert_eq!(leader.fake.cluster().next_operation, 2, "the operation was proposed once");
}

/// Starts a TCP proxy that drops the connection as soon as an operation has started, before the
/// reply is delivered. Later connections pass through.
async fn proxy_dropping_first_reply(served: &FakeServer) -> String {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = front.local_addr().unwrap().to_string();
    let (backend, fake) = (served.address, served.fake.clone());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = front.accept().await {
            let mut server = TcpStream::connect(backend).await.unwrap();
            if fake.cluster().next_operation > 1 {
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
                continue;
            }
            let (mut from_client, mut to_client) = client.split();
            let (mut from_server, mut to_server) = server.split();
            let replies = async {
                let mut chunk = vec![0; 1 << 16];
                loop {
                    let length = from_server.read(&mut chunk).await.unwrap_or_default();
                    if length == 0 || fake.cluster().next_operation > 1 {
                        return;
                    }
                    to_client.write_all(&chunk[..length]).await.unwrap();
                }
            };
            tokio::select! {
                _ = copy(&mut from_client, &mut to_server) => {}
                () = replies => {}
            }
        }
    });
    address
}

#[tokio::test]
async fn reply_lost_after_commit_is_retried() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let mut client = Client::new(&[proxy_dropping_first_reply(&leader).await], TIMEOUT).unwrap();
    let started = with_timeout(client.switchover(switchover_to("b"))).await.unwrap();
    assert_eq!((started.target.as_str(), started.operation.unwrap().id), ("b", 1));
    assert_eq!(leader.fake.cluster().next_operation, 2, "the operation was started once");
}

#[tokio::test]
async fn server_without_request_ids_is_not_retried() {
    let old = FakeServer::new(FakeNode::leader()).await;
    old.fake.update_view(|view| Arc::make_mut(&mut view.state).level = FeatureLevel::FIRST);
    let mut client = Client::new(&[proxy_dropping_first_reply(&old).await], TIMEOUT).unwrap();
    let unclear = with_timeout(client.switchover(switchover_to("b"))).await;
    assert!(matches!(unclear, Err(quorate_client::Error::UnknownOutcome { .. })), "{unclear:?}");
    assert_eq!(old.fake.cluster().next_operation, 2);
    assert!(
        old.fake.cluster().requests.is_empty(),
        "older controllers cannot read a stored request ID"
    );
}

#[tokio::test]
async fn repeated_request_is_idempotent() {
    let served = FakeServer::new(FakeNode::leader()).await;
    let mut api = api(&served).await;
    let request = v1::SwitchoverRequest { request_id: "one".to_owned(), ..switchover_to("b") };
    // The wait options are not part of a request's identity.
    let waiting = v1::SwitchoverRequest { wait: true, timeout_ms: 1, ..request.clone() };
    for request in [request.clone(), waiting] {
        let response = api.switchover(request).await.unwrap().into_inner();
        assert_eq!((response.operation.unwrap().id, response.target.as_str()), (1, "b"));
    }
    let other = v1::SwitchoverRequest { target: "c".to_owned(), ..request };
    let refused = api.switchover(other).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(rules(&refused), ["request.id-unused"]);

    let (cluster, request_id) = ("main".to_owned(), "two".to_owned());
    let reload = v1::ReloadRequest { cluster, request_id, ..Default::default() };
    for _ in 0..2 {
        let started = api.reload(reload.clone()).await.unwrap().into_inner().operations;
        assert_eq!(started.iter().map(|o| o.id).collect::<Vec<_>>(), [2, 3, 4]);
    }
}

#[tokio::test]
async fn a_last_attempt_that_times_out_does_not_hide_the_missing_leader() {
    let lone = FakeServer::new(FakeNode::follower_of(None)).await;
    let mut client = Client::new(&[lone.address.to_string()], Duration::from_secs(4)).unwrap();
    let mut attempts = 0;
    let result = client.read(|mut connection| {
        attempts += 1;
        let stalls = attempts > 1;
        async move {
            if stalls {
                std::thread::sleep(Duration::from_secs(4));
                std::future::pending::<()>().await;
            }
            connection.list_nodes(v1::ListNodesRequest {}).await
        }
    });
    assert!(matches!(result.await, Err(quorate_client::Error::NoLeader(_))));
}

#[tokio::test]
async fn client_reports_no_leader_and_refusals() {
    let lone = FakeServer::new(FakeNode::follower_of(None)).await;
    let short = Duration::from_secs(2);
    let mut client = Client::new(&[lone.address.to_string()], short).unwrap();
    assert!(matches!(
        with_timeout(client.status("")).await,
        Err(quorate_client::Error::NoLeader(_))
    ));
    let mut client = Client::new(&[lone.address.to_string()], TIMEOUT).unwrap();
    assert!(!client.status_of_any("").await.unwrap().from_leader);

    let leader = FakeServer::new(FakeNode::leader()).await;
    let endpoints = [lone.address.to_string(), leader.address.to_string()];
    let mut client = Client::new(&endpoints, TIMEOUT).unwrap();
    let Err(quorate_client::Error::Refused(refusal)) = client.switchover(switchover_to("a")).await
    else {
        panic!()
    };
    assert_eq!(refusal.infos[0].rule, "switchover.target-is-standby");
}
