//! Idempotency tokens, which make it safe to retry a request after a lost response.
//!
//! The caller chooses an ID for its request. The result is part of the replicated state, so a retry
//! on any controller gets the original reply and nothing is executed twice.

use serde::{Deserialize, Serialize};

use crate::state::ClusterState;
use crate::state::command::{CommandReply, Rejection};

/// Maximum number of completed requests stored per cluster. The oldest is evicted first.
pub const REQUESTS_MAX: usize = 50;

/// The idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestToken {
    /// Request ID, chosen by the caller.
    pub id: String,
    /// Hash of the request's content.
    pub content: u64,
}

/// A request that was executed, with its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedRequest {
    pub token: RequestToken,
    /// ID of the operation that the request started, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<u64>,
}

impl ClusterState {
    /// Returns the stored result if the request was already executed.
    ///
    /// # Errors
    /// Fails if a different request used the same ID.
    pub fn completed_request(
        &self,
        token: Option<&RequestToken>,
    ) -> Result<Option<&CompletedRequest>, Rejection> {
        let Some(token) = token else { return Ok(None) };
        match self.requests.iter().find(|a| a.token.id == token.id) {
            Some(completed) if completed.token != *token => {
                Err(Rejection::OtherRequest { id: token.id.clone() })
            }
            completed => Ok(completed),
        }
    }

    /// Executes a request unless it was already executed.
    pub(crate) fn execute_once(
        &mut self,
        token: &RequestToken,
        execute: impl FnOnce(&mut Self) -> Result<CommandReply, Rejection>,
    ) -> Result<CommandReply, Rejection> {
        if let Some(completed) = self.completed_request(Some(token))? {
            return Ok(CommandReply::Applied { operation: completed.operation });
        }
        let reply = execute(self)?;
        if let CommandReply::Applied { operation } = reply {
            self.requests.push_back(CompletedRequest { token: token.clone(), operation });
            while self.requests.len() > REQUESTS_MAX {
                self.requests.pop_front();
            }
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Epoch;

    use super::*;
    use crate::fixture::{Bench, m};
    use crate::state::command::Change;

    fn with_token(id: &str, content: u64, change: Change) -> Change {
        Change::Requested {
            token: RequestToken { id: id.to_owned(), content },
            change: Box::new(change),
        }
    }

    fn switchover(id: &str, content: u64) -> Change {
        let (expect_epoch, target, by) = (Epoch(2), m("b"), "x".to_owned());
        with_token(
            id,
            content,
            Change::StartSwitchover { expect_epoch, target, by, requires_slots: false },
        )
    }

    #[test]
    fn retried_request_gets_the_original_reply() {
        let mut bench = Bench::active("a b c", 1);
        let first = bench.run(switchover("one", 7));
        assert_eq!(first, CommandReply::Applied { operation: Some(1) });
        assert_eq!(bench.run(switchover("one", 7)), first);
        assert_eq!(bench.state().next_operation, 2);
        // The reply is the same after the operation has finished, even if the request would now be
        // rejected.
        let outcome = crate::state::OperationOutcome::Completed;
        bench.ok(Change::FinishOperation { operation: 1, outcome });
        assert_eq!(bench.run(switchover("one", 7)), first);
        assert_eq!(bench.run(switchover("two", 7)), CommandReply::Applied { operation: Some(2) });
    }

    #[test]
    fn id_is_unique_and_rejected_request_can_be_retried() {
        let mut bench = Bench::active("a b c", 1);
        let pause = || Change::Pause { until: None, by: "x".to_owned() };
        bench.ok(with_token("one", 1, pause()));
        assert_eq!(bench.rejected(switchover("one", 7)).rule().name, "request.id-unused");
        assert_eq!(bench.rejected(switchover("two", 7)).rule().name, "cluster.paused");
        bench.ok(with_token("three", 3, Change::Resume { over: None, by: "x".to_owned() }));
        bench.ok(with_token("one", 1, pause()));
        assert!(
            bench.state().paused.is_none(),
            "a retried pause must not be applied again after a resume"
        );
        bench.ok(switchover("two", 7));
    }

    #[test]
    fn oldest_requests_are_evicted() {
        let mut bench = Bench::active("a b c", 1);
        for i in 0..REQUESTS_MAX as u64 {
            let by = "x".to_owned();
            let change = match i % 2 {
                0 => Change::Pause { until: None, by },
                _ => Change::Resume { over: None, by },
            };
            bench.ok(with_token(&i.to_string(), i, change));
        }
        assert_eq!(bench.state().requests.len(), REQUESTS_MAX);
        bench.ok(switchover("one more", 7));
        assert_eq!(bench.state().requests.len(), REQUESTS_MAX);
        assert_eq!(bench.state().requests[0].token.id, "1");
    }
}
