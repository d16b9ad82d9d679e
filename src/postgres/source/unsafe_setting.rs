//! Settings of a source's primary that endanger the data of its followers, or its own commits.

use std::collections::BTreeMap;

use super::SourceSession;
use crate::sql::connection::Error;

const DISABLED: &str = "SELECT name AS value FROM pg_settings WHERE setting = 'off'";

/// Parameters that must be on, each with the consequence if it is not.
const REQUIRED: [(&str, &str); 2] = [
    ("fsync", "a power failure there can discard WAL that members have replayed"),
    ("full_page_writes", "a power failure on a member can corrupt its data"),
];

/// The problem and its hint for each unsafe parameter, by name.
pub type UnsafeSettings = BTreeMap<&'static str, String>;

/// Returns a problem for each required parameter that `is_off`.
pub(crate) fn disabled_protections(is_off: impl Fn(&str) -> bool) -> UnsafeSettings {
    let disabled = REQUIRED.into_iter().filter(|&(name, _)| is_off(name));
    disabled.map(|(name, risk)| (name, format!("{name} is off, so {risk}; turn it on"))).collect()
}

impl SourceSession {
    /// Lists the settings of this primary that endanger the data of its followers.
    pub async fn unsafe_settings(&self) -> Result<Vec<String>, Error> {
        let disabled = self.values(DISABLED).await?;
        let found = disabled_protections(|name| disabled.iter().any(|off| off == name));
        Ok(found.values().map(|text| format!("{}: {text}", self.address)).collect())
    }
}
