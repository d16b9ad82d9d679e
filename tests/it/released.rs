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
use quorate_agent::driver::RunState;
use quorate_agent_rpc::wire as session;
use quorate_config::{Config, JoinFile};
use quorate_domain::ControlState;
use quorate_domain::apply::RaftPosition;
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::boot_runtime::BootRuntime;
use quorate_raft::transport::wire as raft;
use quorate_raft::types::{Entry, SnapshotMeta, TypeConfig, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

mod b3ad1af;
mod export;
mod programs;
mod repository;
mod rust_api;
mod store;

type Types = TypeConfig<BootRuntime>;

fn dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// Checks whether a directory has the binaries of release 28092b2, the only one without a proxy.
pub fn is_first_release(programs: &Path) -> bool {
    let mut hanode = std::process::Command::new(programs.join("hanode"));
    !hanode.args(["help", "proxy"]).output().expect("run the released hanode").status.success()
}

fn read(name: &str) -> String {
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

/// Covers the member's state files and the join file. Older versions refuse a join file with an
/// unknown key.
#[test]
fn released_files_round_trip() {
    let differs = |old: &str, new: Value| first_difference(&json(old), &new, "");
    for release in ["", "b3ad1af/"] {
        let record = read(&format!("{release}member.json"));
        assert_eq!(differs(&record, round_trip::<MemberRecord>(&record).1), None);
        let run = read(&format!("{release}run.json"));
        assert_eq!(differs(&run, round_trip::<RunState>(&run).1), None);
        let text = read(&format!("{release}join.toml"));
        let join: JoinFile = toml::from_str(&text).unwrap_or_else(|e| panic!("{e}"));
        let then: toml::Table = text.parse().unwrap();
        assert_eq!(toml::Table::try_from(&join).unwrap(), then);
    }
}

#[test]
fn released_configuration_is_accepted() {
    let config = Config::load(&dir().join("hanode.toml")).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!((config.clusters.len(), config.members.len()), (3, 1));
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
    for file in ["protobuf.txt", "b3ad1af/protobuf.txt"] {
        let then = read(file);
        let gone: Vec<&str> = then.lines().filter(|line| !now.contains(*line)).collect();
        assert_eq!(gone, [""; 0], "{file}: these items were removed or changed");
        assert!(then.lines().count() > 300);
    }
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
