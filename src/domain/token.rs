//! Idempotency tokens, which make it safe to retry a request after a lost response.
//!
//! The caller chooses an ID for its request. The result is part of the replicated state, so a retry
//! on any controller gets the original reply and nothing is executed twice.

use serde::{Deserialize, Serialize};

use crate::command::{Rejection, Reply};
use crate::state::ClusterState;

/// Maximum number of completed requests stored per cluster. The oldest is evicted first.
pub const REQUESTS_MAX: usize = 50;

/// The idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Request ID, chosen by the caller.
    pub id: String,
    /// Hash of the request's content.
    pub content: u64,
}

/// A request that was executed, with its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    pub token: Token,
    /// ID of the operation that the request started, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<u64>,
}

impl ClusterState {
    /// Returns the stored result if the request was already executed.
    ///
    /// # Errors
    /// Fails if a different request used the same ID.
    pub fn answered(&self, token: Option<&Token>) -> Result<Option<&Answered>, Rejection> {
        let Some(token) = token else { return Ok(None) };
        match self.requests.iter().find(|a| a.token.id == token.id) {
            Some(known) if known.token != *token => {
                Err(Rejection::OtherRequest { id: token.id.clone() })
            }
            known => Ok(known),
        }
    }

    /// Executes a request unless it was already executed.
    pub(super) fn once(
        &mut self,
        token: &Token,
        carry_out: impl FnOnce(&mut Self) -> Result<Reply, Rejection>,
    ) -> Result<Reply, Rejection> {
        if let Some(known) = self.answered(Some(token))? {
            return Ok(Reply::Applied { operation: known.operation });
        }
        let reply = carry_out(self)?;
        if let Reply::Applied { operation } = reply {
            self.requests.push_back(Answered { token: token.clone(), operation });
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
    use crate::command::Change;
    use crate::fixture::{Bench, m};

    fn asked(id: &str, content: u64, change: Change) -> Change {
        Change::Requested { token: Token { id: id.to_owned(), content }, change: Box::new(change) }
    }

    fn switchover(id: &str, content: u64) -> Change {
        let (expect_epoch, target, by) = (Epoch(2), m("b"), "x".to_owned());
        asked(id, content, Change::StartSwitchover { expect_epoch, target, by })
    }

    #[test]
    fn a_request_that_is_made_again_is_answered_as_the_first_time() {
        let mut bench = Bench::active("a b c", 1);
        let first = bench.run(switchover("one", 7));
        assert_eq!(first, Reply::Applied { operation: Some(1) });
        assert_eq!(bench.run(switchover("one", 7)), first);
        assert_eq!(bench.state().next_operation, 2);
        // The reply is the same after the operation has finished, even if the request would now be
        // rejected.
        let outcome = crate::state::Outcome::Completed;
        bench.ok(Change::FinishOperation { operation: 1, outcome });
        assert_eq!(bench.run(switchover("one", 7)), first);
        assert_eq!(bench.run(switchover("two", 7)), Reply::Applied { operation: Some(2) });
    }

    #[test]
    fn a_name_is_for_one_request_and_what_was_refused_can_be_asked_again() {
        let mut bench = Bench::active("a b c", 1);
        let pause = || Change::Pause { until: None, by: "x".to_owned() };
        bench.ok(asked("one", 1, pause()));
        assert_eq!(bench.refused(switchover("one", 7)).rule().name, "request.id-unused");
        assert_eq!(bench.refused(switchover("two", 7)).rule().name, "cluster.paused");
        bench.ok(asked("three", 3, Change::Resume { over: None, by: "x".to_owned() }));
        bench.ok(asked("one", 1, pause()));
        assert!(bench.state().paused.is_none(), "it was done, and undone since");
        bench.ok(switchover("two", 7));
    }

    #[test]
    fn the_oldest_requests_are_forgotten() {
        let mut bench = Bench::active("a b c", 1);
        for i in 0..REQUESTS_MAX as u64 {
            let by = "x".to_owned();
            let change = match i % 2 {
                0 => Change::Pause { until: None, by },
                _ => Change::Resume { over: None, by },
            };
            bench.ok(asked(&i.to_string(), i, change));
        }
        assert_eq!(bench.state().requests.len(), REQUESTS_MAX);
        bench.ok(switchover("one more", 7));
        assert_eq!(bench.state().requests.len(), REQUESTS_MAX);
        assert_eq!(bench.state().requests[0].token.id, "1");
    }
}
