//! Free-form tags of a member, which health checks can match and which Quorate does not interpret.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A member's custom tags, by name.
pub type CustomTags = BTreeMap<String, TagValue>;

/// The value of a custom tag. It keeps its type in JSON, as in Patroni, and is compared as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TagValue {
    Flag(bool),
    Number(i64),
    Text(String),
}

impl fmt::Display for TagValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(flag) => flag.fmt(f),
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}
