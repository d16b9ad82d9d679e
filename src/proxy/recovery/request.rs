//! A client's unanswered messages. They are only copied until their server is lost.

use std::collections::{BTreeMap, BTreeSet};

use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::sql::{Lexer, NAME_MAX, split_cstring};
use tokio::time::Instant;

use crate::message_stream::messages;
use crate::routing::read_classifier::{self, ReadClass};
use crate::sql::session_tracker::{DISCARD_ALL, SessionTracker};
use crate::sql::statement_effects::StatementEffect;
use crate::sql::statement_kind::StatementKind;

/// Maximum size of a request that can be sent again.
pub(crate) const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of the buffer that an idle session keeps.
pub(crate) const IDLE_BYTES_MAX: usize = 512;

/// The tokens of the modes in `SET TRANSACTION`.
#[rustfmt::skip]
const TRANSACTION_MODES: &[&str] = &[
    ",", "committed", "deferrable", "isolation", "level", "not", "only", "read", "repeatable",
    "serializable", "uncommitted", "write",
];

/// A session's prepared statements.
pub(crate) trait StatementTexts {
    fn text(&self, name: &[u8]) -> Option<&[u8]>;
}

/// All that a client has sent since it last had every reply.
#[derive(Debug, Default)]
pub(crate) struct RequestLog {
    bytes: Vec<u8>,
    is_truncated: bool,
    pub(crate) is_open: bool,
    /// When a request outside a transaction block was first sent.
    pub(super) sent_at: Option<Instant>,
    /// Whether a transaction block was open before the request.
    pub(crate) in_transaction: bool,
    /// Whether the session had uncaptured state, other than local settings, before the request.
    pub(crate) had_unknown_state: bool,
    /// Whether the client has received a part of the replies.
    pub(crate) has_replied: bool,
    pub(crate) is_canceled: bool,
    pub(crate) was_resent: bool,
}

impl RequestLog {
    /// Starts a request, unless one is open.
    pub(crate) fn open(&mut self, in_transaction: bool, has_unknown_state: bool) {
        if !std::mem::replace(&mut self.is_open, true) {
            (self.in_transaction, self.had_unknown_state) = (in_transaction, has_unknown_state);
            self.sent_at = (!in_transaction).then(Instant::now);
        }
    }

    pub(crate) fn sent(&mut self, bytes: &[u8]) {
        self.is_truncated |= self.bytes.len() + bytes.len() > REQUEST_BYTES_MAX;
        if !self.is_truncated {
            self.bytes.extend_from_slice(bytes);
        }
    }

    /// Records replies that go to the client. `is_complete` if it then waits for no more.
    pub(crate) fn delivered(&mut self, replies: &[u8], is_complete: bool) {
        if self.is_open && is_complete {
            self.close();
        } else if self.is_open && !self.has_replied {
            // A backend sends a warning when another one has crashed.
            let notices = messages(replies).take_while(|(tag, _)| *tag == backend::NOTICE_RESPONSE);
            self.has_replied = encoded_len(notices) < replies.len();
        }
    }

    pub(crate) fn close(&mut self) {
        let mut bytes = std::mem::take(self).bytes;
        if bytes.capacity() <= IDLE_BYTES_MAX {
            bytes.clear();
            self.bytes = bytes;
        }
    }

    /// Whether the client could not tell if the request were sent again.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.is_open && !self.is_truncated && !self.has_replied
    }

    /// Checks whether `replies` before a fatal error tell the client nothing. The error flushes
    /// them, and they would keep the request from being sent again.
    pub(crate) fn can_drop(&self, replies: &[u8]) -> bool {
        use backend::{
            BIND_COMPLETE, NO_DATA, PARAMETER_DESCRIPTION, PARSE_COMPLETE, ROW_DESCRIPTION,
        };
        let is_preliminary = |tag| {
            matches!(
                tag,
                PARSE_COMPLETE | BIND_COMPLETE | PARAMETER_DESCRIPTION | ROW_DESCRIPTION | NO_DATA
            )
        };
        self.is_repeatable()
            && encoded_len(messages(replies).filter(|(tag, _)| is_preliminary(*tag)))
                == replies.len()
    }

    /// Puts the request back in front of the client's unsent `input`.
    pub(crate) fn requeue(&mut self, input: &mut Vec<u8>) {
        let Self { mut bytes, was_resent, .. } = std::mem::take(self);
        bytes.append(input);
        (*input, self.was_resent) = (bytes, was_resent);
    }

    /// Returns what the request can have done; `None` if it cannot be examined.
    pub(crate) fn effect(&self, statements: &impl StatementTexts) -> Option<RequestEffect> {
        if self.is_truncated || encoded_len(messages(&self.bytes)) < self.bytes.len() {
            return None;
        }
        let mut effect = RequestEffect {
            is_trivial: true,
            ends_in_transaction: self.in_transaction,
            in_block: self.in_transaction,
            ..RequestEffect::default()
        };
        let (mut parsed, mut portals) = (BTreeMap::new(), BTreeMap::new());
        let mut looked_up = BTreeSet::new();
        for (tag, body) in messages(&self.bytes) {
            let (first, rest) = split_cstring(body);
            let second = split_cstring(rest).0;
            match tag {
                frontend::QUERY => effect.run(first)?,
                // The server would truncate the name.
                frontend::PARSE | frontend::BIND if first.len() > NAME_MAX => return None,
                frontend::BIND if second.len() > NAME_MAX => return None,
                // The text that was looked up may already be the new one.
                frontend::PARSE if looked_up.contains(first) => return None,
                frontend::PARSE => _ = parsed.insert(first, (effect.batches, second)),
                frontend::BIND => {
                    let text = match parsed.get(second) {
                        // If an earlier batch has failed, the name still means an older statement.
                        Some((batch, text)) => (*batch == effect.batches).then_some(*text)?,
                        None => {
                            looked_up.insert(second);
                            statements.text(second)?
                        }
                    };
                    // Planning runs functions too.
                    if matches!(StatementKind::of(text), StatementKind::Data | StatementKind::Other)
                    {
                        effect.run(text)?;
                    }
                    portals.insert(first, text);
                }
                frontend::EXECUTE => effect.run(portals.get(first)?)?,
                frontend::DESCRIBE | frontend::CLOSE | frontend::SYNC => {}
                frontend::FLUSH => continue,
                _ => return None,
            }
            effect.is_unfinished = !matches!(tag, frontend::QUERY | frontend::SYNC);
            if !effect.is_unfinished {
                effect.batches += 1;
                // The next batch runs even if this one's `BEGIN` has failed.
                effect.in_block &= self.in_transaction;
                portals.clear();
            }
        }
        Some(effect)
    }
}

impl<T: StatementTexts> StatementTexts for Option<&T> {
    fn text(&self, name: &[u8]) -> Option<&[u8]> {
        (*self)?.text(name)
    }
}

fn encoded_len<'a>(messages: impl Iterator<Item = (u8, &'a [u8])>) -> usize {
    messages.map(|(_, body)| HEADER_BYTES + body.len()).sum()
}

/// Checks for a `SET TRANSACTION` that does only what `BEGIN` can, and nothing else.
fn sets_transaction_modes(text: &[u8]) -> bool {
    let mut tokens = Lexer::new(text, false);
    ["set", "transaction"].iter().all(|word| tokens.next().is_some_and(|token| token.is(word)))
        && tokens.skip_while(|token| token.is_any(TRANSACTION_MODES)).all(|token| token.is(";"))
}

/// The possible effects of a request, derived from its text.
#[derive(Debug, Default)]
pub(crate) struct RequestEffect {
    /// Whether it may commit anything but reads.
    pub(super) may_commit: bool,
    /// Whether it may call a function whose effects no rollback undoes, such as `dblink_exec`.
    pub(super) calls_code: bool,
    /// The identifiers of its reads. They could lead to code with side effects.
    pub(super) names: BTreeSet<Vec<u8>>,
    /// Whether one of those reads runs outside a transaction block, and so commits such effects.
    pub(super) commits_read: bool,
    /// Whether it plans and runs no statement other than `BEGIN` and the like.
    pub(super) is_trivial: bool,
    /// Whether it runs `DISCARD ALL`.
    pub(super) discards: bool,
    /// The number of ReadyForQuery messages that answer it.
    pub(super) batches: usize,
    /// Whether a further batch still lacks its Sync.
    pub(super) is_unfinished: bool,
    /// Whether the client expects an open transaction block afterward.
    pub(super) ends_in_transaction: bool,
    /// Whether the next statement is certain to run in a transaction block.
    in_block: bool,
    has_rolled_back: bool,
    executes: bool,
}

impl RequestEffect {
    /// Checks for a commit that only the `tracker` can see, because SQL `EXECUTE` runs it.
    pub(crate) fn hides_commit(&self, tracker: Option<&SessionTracker>) -> bool {
        self.executes && tracker.is_none_or(|tracker| tracker.may_commit)
    }

    fn run(&mut self, text: &[u8]) -> Option<()> {
        self.discards |= text == DISCARD_ALL;
        if text == DISCARD_ALL || sets_transaction_modes(text) {
            return Some(());
        }
        let (kind, effect) = (StatementKind::of(text), StatementEffect::from_text(text));
        self.is_trivial &=
            matches!(kind, StatementKind::Empty | StatementKind::Begin { is_alone: true });
        self.may_commit |= effect.commits || self.has_rolled_back;
        self.calls_code |= effect.changes_session && kind != StatementKind::SessionOnly;
        self.executes |= effect.executes;
        self.has_rolled_back |= effect.rolls_back;
        match kind {
            StatementKind::Copy => return None,
            StatementKind::Begin { is_alone } => {
                (self.in_block, self.ends_in_transaction) = (true, true);
                // Any other character could start a comment.
                let is_word =
                    |b: &u8| b.is_ascii_alphabetic() || b.is_ascii_whitespace() || *b == b',';
                match &text[text.iter().take_while(|b| is_word(b)).count()..] {
                    _ if is_alone => {}
                    [b';', rest @ ..] => self.run_data(rest),
                    _ => self.calls_code = true,
                }
            }
            StatementKind::Commit => self.ends_in_transaction = false,
            StatementKind::Empty | StatementKind::SessionOnly | StatementKind::Rollback => {}
            StatementKind::Data | StatementKind::Other => self.run_data(text),
        }
        Some(())
    }

    fn run_data(&mut self, text: &[u8]) {
        let mut names = Vec::new();
        let is_read = matches!(
            read_classifier::classify(text, &mut names),
            ReadClass::Query | ReadClass::TimeDependent | ReadClass::Introspection
        );
        // A write can fire a trigger.
        self.calls_code |= !is_read;
        self.may_commit |= !is_read && !self.in_block;
        self.commits_read |= !self.in_block;
        self.names.extend(names.into_iter().map(Into::into));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use quorate_pgwire::frames::message;

    use super::*;

    /// A session whose unnamed statement has this text.
    impl StatementTexts for &str {
        fn text(&self, name: &[u8]) -> Option<&[u8]> {
            name.is_empty().then_some(self.as_bytes())
        }
    }

    /// Encodes messages that are separated by `|`, each as its type and any SQL text.
    pub(in crate::recovery) fn encode(script: &str) -> Vec<u8> {
        let one = |part: &str| match (part.as_bytes()[0], &part[1..]) {
            (frontend::PARSE, sql) => message(frontend::PARSE, format!("\0{sql}\0\0\0").as_bytes()),
            (tag, sql) => message(tag, format!("{sql}\0\0").as_bytes()),
        };
        script.split('|').flat_map(one).collect()
    }

    fn may_commit(script: &str, in_transaction: bool) -> bool {
        let mut log = RequestLog::default();
        log.open(in_transaction, false);
        log.sent(&encode(script));
        log.effect(&"DELETE FROM t").is_none_or(|effect| effect.may_commit)
    }

    #[test]
    fn requests_that_may_commit_are_recognized() {
        for script in [
            "Q",
            "Q BEGIN; DELETE FROM t",
            "P BEGIN|B|E|P DELETE FROM t|B|E|S",
            "P DELETE FROM t|D|H",
            "C|S|P TABLE t|B|E|S",
            "Q SHOW port",
        ] {
            assert!(!may_commit(script, false), "{script}");
        }
        for script in [
            "B|E|S",
            "E|S",
            "F",
            "Q SELECT claim()",
            "Q SELECT 1; DELETE FROM t",
            "Q BEGIN; DELETE FROM t; END",
            "Q BEGIN; ROLLBACK; DELETE FROM t",
            "Q BEGIN|Q DELETE FROM t",
            "P BEGIN|B|P DELETE FROM t|B|E|S",
            "P SELECT 1|S|B|E|S",
            "Q ROLLBACK PREPARED 'x'",
        ] {
            assert!(may_commit(script, false), "{script}");
        }
        assert!(!may_commit("B|E|S|Q ROLLBACK", true));
        assert!(may_commit("Q ROLLBACK|B|E|S", true) && may_commit("Q COMMIT AND CHAIN", true));
    }

    #[test]
    fn a_notice_is_no_reply() {
        let mut log = RequestLog::default();
        log.open(false, false);
        log.delivered(&encode("N"), false);
        assert!(log.is_repeatable());
        log.delivered(&encode("N|T"), false);
        assert!(!log.is_repeatable());
    }
}
