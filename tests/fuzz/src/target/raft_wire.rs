//! Fuzz target for the encoding of Raft messages between controllers.

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft_rt_tokio::TokioRuntime;
use quorate_raft::transport::wire::{
    self, ChunkReply, Hello, HelloReply, Message, PeerRefusal, SnapshotChunk,
};
use quorate_raft::types::{SnapshotMeta, TypeConfig, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::alloc;
use crate::input::FuzzInput;

type Types = TypeConfig<TokioRuntime>;

/// The first byte selects the body type. The rest is the message.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let kind = input.byte();
    let whole = input.rest();
    let bytes_max = 128 * 1024 + 128 * whole.len();
    alloc::with_memory_limit(bytes_max, "a message", || {
        let Ok(message) = wire::decode(whole) else { return };
        match kind % 10 {
            0 => check_round_trip::<AppendEntriesRequest<Types>>(&message),
            1 => check_round_trip::<VoteRequest<Types>>(&message),
            2 => check_round_trip::<TransferLeaderRequest<Types>>(&message),
            3 => check_round_trip::<SnapshotChunk<(Vote, SnapshotMeta)>>(&message),
            4 => check_round_trip::<Hello>(&message),
            5 => check_round_trip::<Result<AppendEntriesResponse<Types>, PeerRefusal>>(&message),
            6 => check_round_trip::<Result<VoteResponse<Types>, PeerRefusal>>(&message),
            7 => check_round_trip::<Result<ChunkReply<SnapshotResponse<Types>>, PeerRefusal>>(
                &message,
            ),
            8 => check_round_trip::<Result<HelloReply, PeerRefusal>>(&message),
            _ => check_round_trip::<Result<(), PeerRefusal>>(&message),
        }
    });
}

fn check_round_trip<T: Serialize + DeserializeOwned>(message: &Message<'_>) {
    let Ok(body) = message.body::<T>() else { return };
    let written = wire::encode(&message.header, &body, message.raw).expect("encode the message");
    let decoded = wire::decode(&written).expect("decode the encoded message");
    assert_eq!(decoded.header, message.header);
    assert_eq!(decoded.raw, message.raw);
    let same: T = decoded.body().expect("decode the encoded message");
    // openraft's messages cannot be compared directly, so compare their JSON.
    let text = |body: &T| serde_json::to_vec(body).expect("encode the message");
    assert_eq!(text(&same), text(&body), "the message changed in a round trip");
}
