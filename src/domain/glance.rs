//! A cluster at a glance: one sentence in plain words, how urgent it is, its last changes of primary, and
//! what each member is to be.
//!
//! Status, page and terminal say the same, since they all ask here. Pure; nothing is decided by it.
//!
//! ```text
//!   sentence  who takes writes, what confirms them, and what may fail
//!   survival  how many nodes may be lost
//!   takeover  the changes of primary with their phases, from the history
//! ```

mod sentence;
mod survival;
mod takeover;

pub(crate) use sentence::span;
pub use sentence::{agreed, glance};
pub use survival::losses_survived;
pub use takeover::{TAKEOVERS_MAX, Takeover, takeovers};

/// How urgent it is that somebody looks. The greater the worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// It takes writes, and goes on doing so if any one node is lost.
    Well,
    /// It takes writes. One more loss may end that, or something is wrong.
    Weak,
    /// Its primary changes.
    Changing,
    /// Nobody can say: no controller leads.
    Unknown,
    /// It takes no writes.
    Stopped,
}

/// A cluster at a glance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glance {
    /// How it is, in one sentence without a full stop.
    pub sentence: String,
    /// How urgent it is.
    pub standing: Standing,
}

impl Glance {
    fn new(standing: Standing, sentence: impl Into<String>) -> Self {
        Self { sentence: sentence.into(), standing }
    }
}

#[cfg(test)]
mod tests;
