//! The types that a client was told when it had its prepared statements described.
//!
//! Drivers encode parameters and decode rows by these types. After DDL has changed the result
//! types, the old backend rejects the statement, but a backend that prepares it again would send
//! rows that the client misreads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_pgwire::protocol::{backend, frontend, target};
use quorate_pgwire::sql::{split_cstring, truncate_name};

use crate::session::relay::Row;
use crate::session::snapshot::{ResultTypes, result_types};

/// Maximum number of descriptions that are kept while the server fails to list the statements.
const UNLISTED_MAX: usize = 10_000;

/// The result types of each described statement, by its name. They are `None` if the client may
/// have a description that the proxy could not read.
pub(super) type DescribedResults = BTreeMap<Vec<u8>, Option<ResultTypes>>;

/// An unanswered message from the client, with the name of its statement.
#[derive(Debug)]
enum Request {
    Parse(Vec<u8>),
    /// Without a name if it closes a portal.
    Close(Option<Vec<u8>>),
    /// Without a name if it describes a portal that no Bind has created.
    Describe(Option<Vec<u8>>),
    /// A Sync, Query or FunctionCall.
    Ready,
}

/// Records the replies to Describe messages.
#[derive(Debug, Default)]
pub(super) struct DescribedTypes {
    pub(super) results: DescribedResults,
    /// The bodies of ParameterDescription messages, which have the format of a Parse's types.
    parameters: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The statements that the proxy is having described.
    pub(super) asked: Vec<String>,
    /// Whether the server could not describe one of them, so that another try is pointless.
    was_refused: bool,
    /// The statement of each portal.
    portals: BTreeMap<Vec<u8>, Vec<u8>>,
    requests: VecDeque<Request>,
    /// Whether the server may skip requests, so that replies cannot be assigned to them.
    is_uncertain: bool,
}

/// Reads the name at the start of a message's field.
fn name_at(field: &[u8]) -> &[u8] {
    truncate_name(split_cstring(field).0)
}

impl DescribedTypes {
    /// Whether [`Self::received`] needs the whole body of a message.
    pub(super) fn needs_body(tag: u8) -> bool {
        matches!(tag, backend::ROW_DESCRIPTION | backend::PARAMETER_DESCRIPTION)
    }

    pub(super) fn sent(&mut self, tag: u8, body: &[u8]) {
        let request = match (tag, body) {
            (frontend::PARSE, _) => {
                let name = name_at(body);
                self.portals.retain(|_, statement| statement.as_slice() != name);
                Request::Parse(name.to_vec())
            }
            (frontend::BIND, _) => {
                let statement = name_at(split_cstring(body).1);
                statement.clone_into(self.portals.entry(name_at(body).to_vec()).or_default());
                return;
            }
            (frontend::CLOSE, [target::STATEMENT, name @ ..]) => {
                Request::Close(Some(name_at(name).to_vec()))
            }
            (frontend::CLOSE, [_, portal @ ..]) => {
                self.portals.remove(name_at(portal));
                Request::Close(None)
            }
            (frontend::DESCRIBE, [target::STATEMENT, name @ ..]) => {
                Request::Describe(Some(name_at(name).to_vec()))
            }
            (frontend::DESCRIBE, [_, portal @ ..]) => {
                Request::Describe(self.portals.get(name_at(portal)).cloned())
            }
            (frontend::SYNC | frontend::QUERY | frontend::FUNCTION_CALL, _) => Request::Ready,
            _ => return,
        };
        match self.is_uncertain {
            true => self.record_unread(request),
            false => self.requests.push_back(request),
        }
    }

    pub(super) fn received(&mut self, tag: u8, body: &[u8]) {
        match (tag, self.requests.front()) {
            (backend::PARSE_COMPLETE, Some(Request::Parse(_)))
            | (backend::CLOSE_COMPLETE, Some(Request::Close(_)))
            | (backend::READY_FOR_QUERY, Some(Request::Ready)) => {
                if let Some(Request::Parse(name) | Request::Close(Some(name))) =
                    self.requests.pop_front()
                {
                    self.results.remove(&name);
                    self.parameters.remove(&name);
                }
            }
            (backend::PARAMETER_DESCRIPTION, Some(Request::Describe(Some(name))))
                if has_count(body, body.len() / 4) =>
            {
                self.parameters.insert(name.clone(), body.to_vec());
            }
            (backend::ROW_DESCRIPTION | backend::NO_DATA, Some(Request::Describe(_))) => {
                let types = result_types(body);
                // The relay may pass only the start of a long message.
                let is_whole = tag == backend::NO_DATA || has_count(body, types.len());
                match self.requests.pop_front() {
                    Some(Request::Describe(Some(name))) if is_whole => {
                        self.results.insert(name, Some(types));
                    }
                    Some(request) => self.record_unread(request),
                    None => {}
                }
            }
            (backend::ERROR_RESPONSE | backend::COPY_IN_RESPONSE, _) => {
                self.is_uncertain = true;
                // The rest of the current batch gets no replies.
                let requests = std::mem::take(&mut self.requests).into_iter();
                for request in requests.skip_while(|request| !matches!(request, Request::Ready)) {
                    self.record_unread(request);
                }
            }
            _ => {}
        }
    }

    /// Records a request whose reply the proxy cannot read.
    fn record_unread(&mut self, request: Request) {
        match request {
            Request::Parse(name) => {
                self.parameters.remove(&name);
                self.results.entry(name).and_modify(|types| *types = None);
            }
            Request::Describe(Some(name)) => _ = self.results.entry(name).or_default(),
            _ => return,
        }
        self.was_refused = false;
    }

    /// Records that no request is outstanding. Outside a transaction there are no portals.
    pub(super) fn all_answered(&mut self, in_transaction: bool) {
        self.requests.clear();
        self.is_uncertain = false;
        if !in_transaction {
            // The unnamed portal's entry stays, so that the next Bind allocates nothing.
            self.portals.retain(|portal, _| portal.is_empty());
        }
    }

    /// Forgets the named statements that are not in the `rows` of the state query. The snapshot of a
    /// pinned session may omit some. `None` means that the query has failed.
    pub(super) fn captured(&mut self, rows: Option<&[Row]>) {
        if rows.is_none() && self.results.len() <= UNLISTED_MAX {
            return;
        }
        // Every kind of row has a name in this column. Those of other objects do no harm.
        let names: BTreeSet<&[u8]> =
            rows.unwrap_or_default().iter().filter_map(|row| row.get(1)?.as_deref()).collect();
        self.results.retain(|name, _| name.is_empty() || names.contains(name.as_slice()));
        // The server has listed the parameter types too.
        self.parameters.retain(|name, _| name.is_empty());
        self.was_refused = false;
    }

    /// Returns the parameter types of a statement, if the client was told them. A new backend might
    /// infer others.
    pub(super) fn parameter_types(&self, name: &[u8]) -> Option<&[u8]> {
        self.parameters.get(name).map(Vec::as_slice)
    }

    /// Checks whether the proxy must ask the server for a statement's result types. A major version
    /// upgrade `needs_all`, even those that the client has never asked for.
    pub(super) fn lacks(&self, name: &str, needs_all: bool) -> bool {
        !self.was_refused && self.results.get(name.as_bytes()).map_or(needs_all, Option::is_none)
    }

    /// Records the replies to the proxy's own Describe messages.
    pub(super) fn answered(&mut self, replies: Vec<Option<ResultTypes>>) {
        self.was_refused = replies.contains(&None);
        let names = std::mem::take(&mut self.asked);
        let answered = names.into_iter().zip(replies).filter(|(_, types)| types.is_some());
        self.results.extend(answered.map(|(name, types)| (name.into_bytes(), types)));
    }
}

/// Checks whether a description announces this number of items.
fn has_count(body: &[u8], count: usize) -> bool {
    body.starts_with(&(count as u16).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_after_an_error_is_not_assigned_to_another_statement() {
        let mut described = DescribedTypes::default();
        for name in ["a", "b", "c"] {
            described.sent(frontend::DESCRIBE, format!("S{name}\0").as_bytes());
            described.sent(frontend::SYNC, b"");
        }
        for tag in [backend::NO_DATA, backend::ERROR_RESPONSE, backend::NO_DATA] {
            described.received(tag, b"");
            described.received(backend::READY_FOR_QUERY, b"I");
        }
        let expected = [(b"a".to_vec(), Some(Vec::new())), (b"c".to_vec(), None)];
        assert_eq!(described.results, DescribedResults::from(expected));
        assert!(described.lacks("c", false) && !described.lacks("b", false));
    }

    #[test]
    fn deallocated_statements_are_forgotten_even_if_the_session_cannot_migrate() {
        let mut described = DescribedTypes::default();
        described.results.extend([(b"gone".to_vec(), None), (b"kept".to_vec(), None)]);
        described.captured(None);
        assert_eq!(described.results.len(), 2);
        let row = |kind: &str, name: &str| -> Row { vec![Some(kind.into()), Some(name.into())] };
        let rows = [row("statement", "kept"), row("pin", "it holds an advisory lock")];
        described.captured(Some(rows.as_slice()));
        assert!(described.lacks("kept", false) && !described.lacks("gone", false));
        described.results.extend((0..UNLISTED_MAX).map(|n| (n.to_string().into_bytes(), None)));
        described.captured(None);
        assert!(described.results.is_empty());
    }
}
