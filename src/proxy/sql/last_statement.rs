//! Keeps a client's last statement visible in `pg_stat_activity` after a query of the proxy.
//!
//! A backend shows the text of the last Parse message. The proxy therefore parses the statement
//! again as a comment, which takes no lock, cannot fail and is not logged by `log_statement`.

use std::collections::BTreeMap;

use quorate_pgwire::frames::{message, statement_message};
use quorate_pgwire::protocol::frontend;

/// Maximum number of bytes that are kept of a statement.
const TEXT_MAX: usize = 256;
const STATEMENT_NAME: &[u8] = b"quorate_proxy_activity";

#[derive(Debug, Default)]
pub(crate) struct LastStatement {
    text: Vec<u8>,
    prepared: BTreeMap<Box<[u8]>, Vec<u8>>,
}

impl LastStatement {
    pub(crate) fn query(&mut self, text: &[u8]) {
        text[..text.len().min(TEXT_MAX)].clone_into(&mut self.text);
    }

    pub(crate) fn parse(&mut self, name: &[u8], text: &[u8]) {
        self.query(text);
        match self.prepared.get_mut(name) {
            Some(known) => known.clone_from(&self.text),
            None => _ = self.prepared.insert(name.into(), self.text.clone()),
        }
    }

    pub(crate) fn bind(&mut self, name: &[u8]) {
        if let Some(text) = self.prepared.get(name) {
            self.text.clone_from(text);
        }
    }

    pub(crate) fn close(&mut self, name: &[u8]) {
        self.prepared.remove(name);
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(&[u8]) -> bool) {
        self.prepared.retain(|name, _| name.is_empty() || exists(name));
    }

    /// Returns the messages that show the statement, without a Sync.
    pub(crate) fn messages(&self) -> Vec<u8> {
        // One line of ASCII is a comment in every encoding, wherever it was cut.
        let printable = |byte: &u8| match byte {
            ..b' ' => b' ',
            b' '..=b'~' => *byte,
            _ => b'?',
        };
        let text: Vec<u8> = self.text.iter().map(printable).collect();
        let parse = [STATEMENT_NAME, b"\0-- ", text.trim_ascii(), &[0; 3]].concat();
        let close = statement_message(frontend::CLOSE, STATEMENT_NAME);
        [&close[..], &message(frontend::PARSE, &parse), &close].concat()
    }
}
