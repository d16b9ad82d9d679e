//! Fuzz target for the RPC messages between agents and controllers.

use std::fmt::Debug;

use quorate_agent_rpc::wire::{
    PollReply, PollRequest, RegisterReply, RegisterRequest, RenewReply, RenewRequest, ReportReply,
    ReportRequest, RpcError, decode, encode,
};
use quorate_domain::member::member_record::MemberRecord;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::alloc;
use crate::input::FuzzInput;

/// The first byte selects the message type. The rest is its body.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let kind = input.byte();
    let body = input.rest();
    match kind % 9 {
        0 => check_round_trip::<RegisterRequest>(body),
        1 => check_round_trip::<ReportRequest>(body),
        2 => check_round_trip::<PollRequest>(body),
        3 => check_round_trip::<RenewRequest>(body),
        4 => check_round_trip::<Result<RegisterReply, RpcError>>(body),
        5 => check_round_trip::<Result<ReportReply, RpcError>>(body),
        6 => check_round_trip::<Result<PollReply, RpcError>>(body),
        7 => check_round_trip::<Result<RenewReply, RpcError>>(body),
        // The member record is not a message, but it uses the same encoding.
        _ => check_round_trip::<MemberRecord>(body),
    }
}

fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &[u8]) {
    let bytes_max = 128 * 1024 + 128 * body.len();
    let read = alloc::with_memory_limit(bytes_max, "a message", || decode::<T>(body));
    let Ok(message) = read else { return };
    let written = encode(&message).expect("encode the decoded message");
    let decoded: T = decode(&written).expect("decode the encoded message");
    assert_eq!(message, decoded, "the message changed in a round trip");
}
