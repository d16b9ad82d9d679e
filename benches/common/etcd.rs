//! Command-line arguments for etcd members, and a minimal etcd client.

use std::path::Path;
use std::time::Duration;

use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

/// Address and ports of an etcd member.
#[derive(Debug, Clone)]
pub struct EtcdMember {
    address: String,
    client_port: u16,
    peer_port: u16,
}

impl EtcdMember {
    pub fn new(address: String, client_port: u16, peer_port: u16) -> EtcdMember {
        EtcdMember { address, client_port, peer_port }
    }

    fn client_url(&self) -> String {
        format!("http://{}:{}", self.address, self.client_port)
    }

    fn peer_url(&self) -> String {
        format!("http://{}:{}", self.address, self.peer_port)
    }
}

/// Returns the command-line arguments of member `i`. All other options keep their defaults.
pub fn arguments(members: &[EtcdMember], i: usize, data_dir: &Path) -> Vec<String> {
    let name = |i: usize| format!("e{}", i + 1);
    let all = members.iter().enumerate().map(|(i, m)| format!("{}={}", name(i), m.peer_url()));
    let (client, member) = (members[i].client_url(), members[i].peer_url());
    [
        ("name", name(i)),
        ("data-dir", data_dir.display().to_string()),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", member.clone()),
        ("initial-advertise-peer-urls", member),
        ("initial-cluster", all.collect::<Vec<_>>().join(",")),
    ]
    .map(|(key, value)| format!("--{key}={value}"))
    .to_vec()
}

// ---- etcd API: api/etcdserverpb/rpc.proto ----

#[derive(Clone, PartialEq, prost::Message)]
struct EmptyMessage {}

#[derive(Clone, PartialEq, prost::Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    /// Whether the member answers from its local state, without a quorum.
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberStatus {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MoveLeader {
    #[prost(uint64, tag = "1")]
    target: u64,
}

/// Client of one etcd member.
#[derive(Clone)]
pub struct EtcdClient(Grpc<Channel>);

impl EtcdClient {
    pub async fn connect(member: &EtcdMember) -> Option<EtcdClient> {
        let timeout = Duration::from_secs(5);
        let endpoint = Endpoint::from_shared(member.client_url()).expect("parse the client URL");
        let channel = endpoint.connect_timeout(timeout).timeout(timeout).connect().await.ok()?;
        Some(EtcdClient(Grpc::new(channel)))
    }

    async fn call<Q, A>(&mut self, method: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.0.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
        let codec = ProstCodec::<Q, A>::default();
        let path = PathAndQuery::from_static(method);
        Ok(self.0.unary(Request::new(request), path, codec).await?.into_inner())
    }

    /// Writes a value of `bytes` bytes to a fixed key.
    pub async fn put(&mut self, bytes: usize) -> Result<(), Status> {
        let put = Put { key: b"compare".to_vec(), value: vec![b'x'; bytes] };
        self.call::<_, EmptyMessage>("/etcdserverpb.KV/Put", put).await.map(drop)
    }

    /// Reads the fixed key, either from this member alone or confirmed by a majority.
    pub async fn get(&mut self, linearizable: bool) -> Result<(), Status> {
        let range = Range { key: b"compare".to_vec(), serializable: !linearizable };
        self.call::<_, EmptyMessage>("/etcdserverpb.KV/Range", range).await.map(drop)
    }

    /// Returns the IDs of this member and of the leader.
    async fn ids(&mut self) -> Option<(u64, u64)> {
        let method = "/etcdserverpb.Maintenance/Status";
        let status: MemberStatus = self.call(method, EmptyMessage {}).await.ok()?;
        Some((status.header?.member_id, status.leader))
    }

    /// Checks whether this member is the leader.
    pub async fn check_leader(&mut self) -> bool {
        self.ids().await.is_some_and(|(member_id, leader)| member_id == leader)
    }
}

/// Transfers leadership to member `to` if member `from` is the leader. Returns whether it did.
pub async fn move_leader(members: &[EtcdMember], from: usize, to: usize) -> bool {
    let Some(mut here) = EtcdClient::connect(&members[from]).await else { return false };
    let Some(mut there) = EtcdClient::connect(&members[to]).await else { return false };
    let (Some((member_id, leader)), Some((target, _))) = (here.ids().await, there.ids().await)
    else {
        return false;
    };
    let method = "/etcdserverpb.Maintenance/MoveLeader";
    member_id == leader && here.call::<_, EmptyMessage>(method, MoveLeader { target }).await.is_ok()
}
