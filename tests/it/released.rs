//! Compatibility tests: this version reads what the released versions wrote, and they can read what
//! it writes. See `tests/released/README.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use quorate_agent_rpc::wire as session;
use quorate_domain::ControlState;
use quorate_domain::apply::RaftPosition;
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::boot_runtime::BootRuntime;
use quorate_http::metrics::METRICS;
use quorate_raft::transport::wire as raft;
use quorate_raft::types::{Entry, SnapshotMeta, TypeConfig, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

mod configuration;
mod export;
mod files;
mod programs;
mod repository;
mod rust_api;
mod store;

type Types = TypeConfig<BootRuntime>;

pub fn dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// A released version.
pub struct Release {
    /// Directory of its files, relative to [`dir`].
    dir: &'static str,
    pub level: FeatureLevel,
    /// A `hactl` command that it added. It identifies the releases that all report version 0.1.0.
    new_command: &'static str,
}

/// All releases, oldest first.
const RELEASES: &[Release] = &[
    Release { dir: FIRST, level: FeatureLevel::FIRST, new_command: "status" },
    Release { dir: "b3ad1af", level: FeatureLevel::SECOND, new_command: "backup" },
    Release { dir: "c8ca20c1", level: FeatureLevel::THIRD, new_command: "upgrade" },
];
/// Directory of the first release, 28092b2.
const FIRST: &str = ".";

impl Release {
    /// Identifies the programs in a directory.
    pub fn of(programs: &Path) -> &'static Self {
        let has_command = |release: &&Self| {
            let mut hactl = std::process::Command::new(programs.join("hactl"));
            hactl.args(["help", release.new_command]).output().expect("run hactl").status.success()
        };
        RELEASES.iter().rfind(has_command).expect("a released version")
    }
}

/// Returns the relative path of a file for the release `first` and for each later one.
pub fn since(first: &str, name: &str) -> Vec<String> {
    let start = RELEASES.iter().position(|release| release.dir == first).expect("a release");
    RELEASES[start..].iter().map(|release| format!("{}/{name}", release.dir)).collect()
}

/// Asserts that `now` has every line of the files.
#[track_caller]
fn assert_lines_are_kept(files: &[String], now: &BTreeSet<String>) {
    for file in files {
        let then = read(file);
        let gone: Vec<&str> = then.lines().filter(|line| !now.contains(*line)).collect();
        assert_eq!(gone, [""; 0], "{file}: these items were removed or changed");
        assert!(!then.is_empty(), "{file} is empty");
    }
}

fn unpack(archive: &str, into: &Path) {
    let mut tar = std::process::Command::new("tar");
    tar.arg("-xzf").arg(dir().join(archive)).arg("-C").arg(into);
    assert!(tar.status().expect("tar").success(), "{archive}");
}

pub fn read(name: &str) -> String {
    let path = dir().join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"))
}

/// Parses `text` as `T` and returns the value with its current serialization.
fn round_trip<T: Serialize + DeserializeOwned>(text: &str) -> (T, Value) {
    let value: T = serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"));
    let written = serde_json::to_value(&value).unwrap();
    (value, written)
}

/// Returns the first path at which `new` lacks or changes a value of `old`. Additional fields are
/// allowed.
fn first_difference(old: &Value, new: &Value, at: &str) -> Option<String> {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old.iter().find_map(|(key, old)| {
            let at = format!("{at}.{key}");
            new.get(key).map_or_else(|| Some(at.clone()), |new| first_difference(old, new, &at))
        }),
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            let pairs = old.iter().zip(new).enumerate();
            pairs
                .into_iter()
                .find_map(|(i, (old, new))| first_difference(old, new, &format!("{at}[{i}]")))
        }
        _ => (old != new).then(|| format!("{at}: {old} is {new} now")),
    }
}

/// Every released Raft log entry parses, produces the same state and serializes unchanged. During
/// an upgrade, controllers of both versions apply the same log.
#[test]
fn the_same_log_gives_the_same_state() {
    let mut commands = 0;
    let files =
        ["begins", "bootstraps", "runs", "lost-its-primary", "by-priority", "adopts", "recovered"];
    for file in files {
        let text = read(&format!("state-{file}.jsonl"));
        let lines: Vec<&str> = text.lines().collect();
        let [first, entries @ .., last] = lines.as_slice() else { panic!("{file}") };
        let (mut state, written) = round_trip::<ControlState>(first);
        assert_eq!(written, json(first), "{file}: the state serializes differently");
        for line in entries {
            let (entry, written) = round_trip::<Entry>(line);
            assert_eq!(written, json(line), "{file}: an entry serializes differently");
            let position =
                RaftPosition { term: entry.log_id.leader_id.term, index: entry.log_id.index };
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => drop(proposal.apply(&mut state, position)),
                EntryPayload::Membership(group) => {
                    let peer = |(id, p): (&u64, &quorate_raft::Peer)| {
                        (*id, (p.name.clone(), p.address.clone()))
                    };
                    let nodes = group.nodes().map(peer).collect();
                    state.nodes.apply_membership(group.get_joint_config(), &nodes);
                }
            }
            commands += 1;
        }
        assert_eq!(state.level, FeatureLevel::FIRST);
        let (now, then) = (serde_json::to_value(&state).unwrap(), json(last));
        let differs =
            first_difference(&then, &now, "").or_else(|| first_difference(&now, &then, ""));
        assert_eq!(differs, None, "{file}: the same commands produce a different state");
    }
    assert!(commands > 100, "{commands}");
}

#[test]
fn messages_are_compatible_in_both_directions() {
    type Answer<T> = Result<T, session::RpcError>;
    type Reply<T> = Result<T, raft::PeerRefusal>;
    let mut kinds = BTreeSet::new();
    for line in read("messages.jsonl").lines() {
        let line = json(line);
        let (kind, old) = (line["kind"].as_str().unwrap(), &line["value"]);
        let text = old.to_string();
        let new = match kind {
            "register" => round_trip::<session::RegisterRequest>(&text).1,
            "register-reply" => round_trip::<Answer<session::RegisterReply>>(&text).1,
            "report" => round_trip::<session::ReportRequest>(&text).1,
            "report-reply" => round_trip::<Answer<session::ReportReply>>(&text).1,
            "poll" => round_trip::<session::PollRequest>(&text).1,
            "poll-reply" => round_trip::<Answer<session::PollReply>>(&text).1,
            "renew" => round_trip::<session::RenewRequest>(&text).1,
            "renew-reply" => round_trip::<Answer<session::RenewReply>>(&text).1,
            "promise-reply" => round_trip::<session::PromiseReply>(&text).1,
            "header" => round_trip::<raft::Header>(&text).1,
            "hello" => round_trip::<raft::Hello>(&text).1,
            "hello-reply" => round_trip::<Reply<raft::HelloReply>>(&text).1,
            "append" => round_trip::<AppendEntriesRequest<Types>>(&text).1,
            "append-reply" => round_trip::<Reply<AppendEntriesResponse<Types>>>(&text).1,
            "vote" => round_trip::<VoteRequest<Types>>(&text).1,
            "vote-reply" => round_trip::<Reply<VoteResponse<Types>>>(&text).1,
            "transfer" => round_trip::<TransferLeaderRequest<Types>>(&text).1,
            "chunk" => round_trip::<raft::SnapshotChunk<(Vote, SnapshotMeta)>>(&text).1,
            "chunk-reply" => round_trip::<Reply<raft::ChunkReply<()>>>(&text).1,
            "member-record" => round_trip::<MemberRecord>(&text).1,
            other => panic!("{other}: unknown message type"),
        };
        assert_eq!(first_difference(old, &new, kind), None, "{text}");
        kinds.insert(kind.to_owned());
    }
    assert_eq!(kinds.len(), 20, "{kinds:?}");
}

/// An added label would split the series that dashboards and alerts select.
#[test]
fn every_metric_keeps_its_type_and_labels() {
    let now = METRICS
        .iter()
        .map(|m| format!("{} {} {}", m.name, m.kind.as_str(), m.labels).trim_end().to_owned());
    assert_lines_are_kept(&since("b3ad1af", "metrics.txt"), &now.collect());
}

#[test]
fn make_targets_are_only_added() {
    let makefile = read("../../Makefile");
    let rules = makefile.lines().filter(|line| line.starts_with(|c: char| c.is_ascii_lowercase()));
    let rules = rules.filter_map(|line| line.split('#').next()).filter(|rule| !rule.contains('='));
    let targets = rules.filter_map(|rule| rule.split_once(':')).flat_map(|(all, _)| all.split(' '));
    let now = targets.map(str::to_owned).collect();
    assert_lines_are_kept(&since("c8ca20c1", "make-targets.txt"), &now);
}

/// Protobuf fields, numbers and methods are only ever added.
#[test]
fn protobuf_api_is_backward_compatible() {
    let set = FileDescriptorSet::decode(quorate_pb::DESCRIPTORS).unwrap();
    let mut now = BTreeSet::new();
    for file in set.file.iter().filter(|f| f.package().starts_with("quorate.")) {
        let package = file.package();
        file.message_type.iter().for_each(|m| collect_fields(package, m, &mut now));
        file.enum_type.iter().for_each(|e| collect_enum_values(package, e, &mut now));
        for service in &file.service {
            for call in &service.method {
                let stream = |yes| if yes { "stream " } else { "" };
                now.insert(format!(
                    "{package}.{}.{}({}{}) returns ({}{})",
                    service.name(),
                    call.name(),
                    stream(call.client_streaming()),
                    call.input_type(),
                    stream(call.server_streaming()),
                    call.output_type()
                ));
            }
        }
    }
    assert_lines_are_kept(&since(FIRST, "protobuf.txt"), &now);
}

fn collect_fields(prefix: &str, m: &DescriptorProto, out: &mut BTreeSet<String>) {
    let prefix = format!("{prefix}.{}", m.name());
    for field in &m.field {
        let kind = match field.type_name() {
            "" => format!("{:?}", field.r#type()).to_lowercase(),
            name => name.to_owned(),
        };
        let repeated = if field.label() == Label::Repeated { "repeated " } else { "" };
        out.insert(format!("{prefix}.{} = {} {repeated}{kind}", field.name(), field.number()));
    }
    m.nested_type.iter().for_each(|nested| collect_fields(&prefix, nested, out));
    m.enum_type.iter().for_each(|nested| collect_enum_values(&prefix, nested, out));
}

fn collect_enum_values(prefix: &str, e: &EnumDescriptorProto, out: &mut BTreeSet<String>) {
    for value in &e.value {
        out.insert(format!("{prefix}.{}.{} = {}", e.name(), value.name(), value.number()));
    }
}
