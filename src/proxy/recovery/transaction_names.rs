//! The identifiers in a transaction's statements, from which the stored code that it ran is found.
//!
//! Any of them can be a call, because `t.name` runs the function `name` if `t` has no such column.

use std::collections::BTreeSet;

use quorate_pgwire::protocol::frontend;
use quorate_pgwire::sql::{has_escaped_name, split_cstring, valid_tokenizations};

use super::{IDLE_BYTES_MAX, REQUEST_BYTES_MAX, StatementTexts};

/// Up to this size, statements are only copied, because their names are seldom needed.
const TEXT_BYTES_MAX: usize = 16 * 1024;
const NAMES_MAX: usize = 2000;

#[derive(Debug, Default)]
pub(super) struct TransactionNames {
    /// Terminated statements whose names are not in `names` yet.
    texts: Vec<u8>,
    names: BTreeSet<Vec<u8>>,
    is_incomplete: bool,
    /// The name in the batch's latest Parse. The session may not know that statement yet.
    parsed: Option<Vec<u8>>,
}

impl TransactionNames {
    pub(super) fn clear(&mut self) {
        self.texts.clear();
        self.texts.shrink_to(IDLE_BYTES_MAX);
        (self.names, self.is_incomplete, self.parsed) = (BTreeSet::new(), false, None);
    }

    /// Records a client's message, of which `body` may be only the start.
    pub(super) fn sent(
        &mut self,
        (tag, body): (u8, &[u8]),
        is_whole: bool,
        statements: &impl StatementTexts,
    ) {
        let (first, rest) = split_cstring(body);
        let second = || split_cstring(rest).0;
        match tag {
            frontend::QUERY => self.add(is_whole.then_some(first)),
            frontend::PARSE => {
                self.add(is_whole.then(second));
                self.parsed = Some(first.to_vec());
            }
            frontend::BIND if self.parsed.as_deref() != Some(second()) => {
                self.add(statements.text(second()));
            }
            frontend::SYNC => self.parsed = None,
            _ => {}
        }
    }

    /// Adds a statement. `None` if its text is unknown.
    fn add(&mut self, text: Option<&[u8]>) {
        match text.filter(|text| text.len() <= REQUEST_BYTES_MAX) {
            Some(_) if self.is_incomplete => {}
            // A batch of writes repeats one statement.
            Some(text) if self.texts.rsplit(|byte| *byte == 0).nth(1) == Some(text) => {}
            Some(text) if self.texts.len() + text.len() < TEXT_BYTES_MAX => {
                self.texts.extend_from_slice(text);
                self.texts.push(0);
            }
            Some(text) => self.add_names(text),
            None => self.is_incomplete = true,
        }
    }

    /// Returns all names; `None` if some are unknown.
    pub(super) fn all(&mut self) -> Option<BTreeSet<Vec<u8>>> {
        for text in std::mem::take(&mut self.texts).split(|byte| *byte == 0) {
            self.add_names(text);
        }
        (!self.is_incomplete).then(|| self.names.clone())
    }

    fn add_names(&mut self, text: &[u8]) {
        for tokens in valid_tokenizations(text) {
            self.is_incomplete |= has_escaped_name(&tokens);
            for name in tokens.iter().filter_map(|token| token.name()) {
                self.is_incomplete |= self.names.len() >= NAMES_MAX;
                if !self.is_incomplete && !self.names.contains(&*name) {
                    self.names.insert(name.into_owned());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message_stream::messages;
    use crate::recovery::request::tests::encode;

    fn names(texts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Option<String> {
        let mut names = TransactionNames::default();
        texts.into_iter().for_each(|text| names.add(Some(text.as_ref())));
        String::from_utf8(Vec::from_iter(names.all()?).join(&b' ')).ok()
    }

    #[test]
    fn a_long_transaction_keeps_its_names() {
        let lookups = (0..5000).map(|key| format!("TABLE T -- {key}"));
        let texts = ["SELECT 'a".to_owned(), "TABLE first".to_owned()].into_iter().chain(lookups);
        let texts = texts.chain(["SELECT 'b', t.\"Last\"".to_owned()]);
        assert_eq!(names(texts).as_deref(), Some("Last first select t table"));
    }

    #[test]
    fn a_bind_runs_the_old_statement_unless_its_batch_has_replaced_it() {
        for (script, runs_old) in [("P TABLE new|B|E|S", false), ("P TABLE new|S|B|E|S", true)] {
            let mut names = TransactionNames::default();
            messages(&encode(script)).for_each(|message| names.sent(message, true, &"TABLE old"));
            assert_eq!(
                names.all().map(|all| all.contains(&b"old"[..])),
                Some(runs_old),
                "{script}"
            );
        }
    }

    #[test]
    fn names_that_cannot_be_listed_are_unknown() {
        assert_eq!(names(["TABLE U&\"\\0076\""]), None);
        assert_eq!(names((0..NAMES_MAX).map(|number| format!("TABLE t{number}"))), None);
    }
}
