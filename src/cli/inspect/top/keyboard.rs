//! Reads and decodes key presses from the terminal.

use std::io::{self, Read as _};

use quorate_host::fs::{File, OpenOptions};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Char(char),
    Up,
    Down,
    Escape,
    /// Ctrl-C, Ctrl-D or a terminal hangup.
    Quit,
    Other,
}

/// Keyboard input from the terminal. It is read only while a key is awaited, so that commands run
/// in between receive their own input.
pub(super) struct Keyboard {
    tty: AsyncFd<File>,
    pending: std::vec::IntoIter<Key>,
}

impl Keyboard {
    /// Opens the terminal separately in non-blocking mode, so that standard input stays blocking.
    pub(super) fn open() -> io::Result<Self> {
        let flags = nix::libc::O_NONBLOCK | nix::libc::O_CLOEXEC | nix::libc::O_NOCTTY;
        let file = OpenOptions::new().read(true).custom_flags(flags).open("/dev/tty")?;
        // SAFETY: the file keeps its descriptor open for as long as it is registered.
        let registered = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) };
        Ok(Self { tty: registered.map_err(io::Error::from)?, pending: Vec::new().into_iter() })
    }

    pub(super) async fn next(&mut self) -> io::Result<Key> {
        loop {
            if let Some(key) = self.pending.next() {
                return Ok(key);
            }
            let mut readable = self.tty.readable().await?;
            let mut bytes = [0; 64];
            match readable.try_io(|file| file.get_ref().read(&mut bytes)) {
                Ok(Ok(0)) => return Ok(Key::Quit),
                Ok(Ok(n)) => {
                    self.pending = decode_keys(bytes.get(..n).unwrap_or_default()).into_iter()
                }
                Ok(Err(error)) if error.raw_os_error() == Some(nix::libc::EIO) => {
                    return Ok(Key::Quit);
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => {}
            }
        }
    }
}

/// Decodes the keys in one read from the terminal.
fn decode_keys(bytes: &[u8]) -> Vec<Key> {
    let text = String::from_utf8_lossy(bytes);
    let mut chars = text.chars().peekable();
    let mut keys = Vec::new();
    while let Some(c) = chars.next() {
        keys.push(match c {
            '\x1b' => match chars.next_if(|c| matches!(c, '[' | 'O')) {
                None => Key::Escape,
                // An escape sequence ends with a letter or a tilde.
                Some(_) => match chars.by_ref().find(|c| c.is_ascii_alphabetic() || *c == '~') {
                    Some('A') => Key::Up,
                    Some('B') => Key::Down,
                    _ => Key::Other,
                },
            },
            '\x03' | '\x04' => Key::Quit,
            c if c.is_control() => Key::Other,
            c => Key::Char(c),
        });
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_keys_and_escape_sequences() {
        use Key::{Char, Down, Escape, Other, Quit, Up};
        assert_eq!(decode_keys(b"q\x1b[A\x1bOB"), [Char('q'), Up, Down]);
        assert_eq!(decode_keys(b"\x1b"), [Escape]);
        assert_eq!(decode_keys(b"\x1b[5~\x1b[1;5Ax"), [Other, Up, Char('x')]);
        assert_eq!(decode_keys(b"\r\x03"), [Other, Quit]);
        assert_eq!(decode_keys("ä\x1b[".as_bytes()), [Char('ä'), Other]);
        assert!(decode_keys(b"").is_empty());
    }
}
