//! The permit to promote a source. Neither Patroni nor a shell command can reject a stale request,
//! so the cluster is not promoted until every command with a permit has returned it.

use std::hash::{BuildHasher as _, RandomState};

use quorate_pb::v1::{self, SourceAction};

use super::side::CutoverSide;
use crate::failure::Failure;
use crate::operate::switchover::requested_by;

/// Takes a permit in the round of the last status, and returns the name of its holder.
pub(super) async fn take(side: &mut CutoverSide) -> Result<String, Failure> {
    // Containers can share a host name and a PID.
    let (pid, nonce) = (std::process::id(), RandomState::new().hash_one(()) >> 32);
    let holder = format!("{}, PID {pid}, run {nonce:08x}", requested_by());
    if let Err(failure) = send(side, SourceAction::TakePermit, &holder).await {
        // Only the response may have been lost.
        _ = give_back(side, &holder).await;
        return Err(failure);
    }
    Ok(holder)
}

pub(super) async fn give_back(side: &mut CutoverSide, holder: &str) -> Result<(), Failure> {
    send(side, SourceAction::ReturnPermit, holder).await
}

/// Returns the permits of other runs, on the operator's word that they have exited.
pub(super) async fn revoke_all(side: &mut CutoverSide) -> Result<(), Failure> {
    for holder in side.source().permits {
        give_back(side, &holder).await?;
    }
    Ok(())
}

async fn send(side: &mut CutoverSide, action: SourceAction, holder: &str) -> Result<(), Failure> {
    let request =
        v1::ChangeSourceRequest { permit_holder: holder.to_owned(), ..side.request(action) };
    side.send_with_retries(request).await
}
