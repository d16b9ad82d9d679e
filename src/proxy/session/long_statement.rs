//! Reassembles the statements that the relay forwards in parts, so that all their text is examined.

use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::frontend;

/// Maximum length of a Query or Parse message that is reassembled.
const TEXT_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct StatementAssembler {
    /// Number of bytes of the current message that are still to come.
    missing: usize,
    /// The current message so far, if it is reassembled.
    message: Vec<u8>,
}

impl StatementAssembler {
    /// Takes forwarded bytes, which never end within a header. Calls `visit` once for each message,
    /// with its type, its body or the start of it, and whether that is complete.
    pub(super) fn feed(&mut self, bytes: &[u8], mut visit: impl FnMut(u8, &[u8], bool)) {
        let (rest, mut bytes) = bytes.split_at(self.missing.min(bytes.len()));
        self.missing -= rest.len();
        if let Some(&tag) = self.message.first() {
            self.message.extend_from_slice(rest);
            if self.missing == 0 {
                visit(tag, &std::mem::take(&mut self.message)[HEADER_BYTES..], true);
            }
        }
        while let Ok(Some((tag, length))) = frames::parse_header(bytes) {
            let (part, after) = bytes.split_at(length.min(bytes.len()));
            (self.missing, bytes) = (length - part.len(), after);
            match tag {
                frontend::QUERY | frontend::PARSE if self.missing > 0 && length <= TEXT_MAX => {
                    self.message = part.to_vec();
                }
                _ => visit(tag, &part[HEADER_BYTES..], self.missing == 0),
            }
        }
    }
}
