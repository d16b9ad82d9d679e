//! The identifiers in a transaction's statements, from which the stored code that it ran is found.
//!
//! Any of them can be a call, because `t.name` runs the function `name` if `t` has no such column.

use std::collections::BTreeSet;

use quorate_pgwire::sql::{TokenKind, valid_tokenizations};

use super::request::{IDLE_BYTES_MAX, REQUEST_BYTES_MAX};

/// Up to this size, statements are only copied, because their names are seldom needed.
const TEXT_BYTES_MAX: usize = 16 * 1024;
const NAMES_MAX: usize = 2000;

#[derive(Debug, Default)]
pub(super) struct TransactionNames {
    /// Terminated statements whose names are not in `names` yet.
    texts: Vec<u8>,
    names: BTreeSet<Vec<u8>>,
    is_incomplete: bool,
}

impl TransactionNames {
    pub(super) fn clear(&mut self) {
        self.texts.clear();
        self.texts.shrink_to(IDLE_BYTES_MAX);
        (self.names, self.is_incomplete) = (BTreeSet::new(), false);
    }

    /// Adds a statement. `None` if its text is unknown.
    pub(super) fn add(&mut self, text: Option<&[u8]>) {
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
            // A name with Unicode escapes could be any name.
            let mut pairs = tokens.windows(2);
            self.is_incomplete |= pairs.any(|p| p[0].is("&") && p[1].kind == TokenKind::QuotedName);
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
    fn names_that_cannot_be_listed_are_unknown() {
        assert_eq!(names(["TABLE U&\"\\0076\""]), None);
        assert_eq!(names((0..NAMES_MAX).map(|number| format!("TABLE t{number}"))), None);
    }
}
