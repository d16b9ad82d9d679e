//! The run-time parameters that a server reports with ParameterStatus.

use quorate_pgwire::frames::{self, HEADER_BYTES, message};
use quorate_pgwire::protocol::backend;
use quorate_pgwire::sql::split_cstring;

/// Reported parameters that decide how the constants in a statement are read.
const AFFECT_CONSTANTS: [&str; 5] =
    ["TimeZone", "DateStyle", "IntervalStyle", "client_encoding", "standard_conforming_strings"];

pub(super) const APPLICATION_NAME: &str = "application_name";

/// The latest value of each reported parameter: terminated names and values, sorted by name. One
/// buffer keeps the comparison at each handoff cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ReportedParameters(Vec<u8>);

impl ReportedParameters {
    /// Collects the ParameterStatus messages of a login.
    pub(super) fn from_messages(mut messages: &[u8]) -> Self {
        let mut parameters = Self::default();
        while let Ok(Some((tag, length))) = frames::parse_header(messages) {
            let Some((whole, rest)) = messages.split_at_checked(length) else { break };
            if tag == backend::PARAMETER_STATUS {
                parameters.update(&whole[HEADER_BYTES..]);
            }
            messages = rest;
        }
        parameters
    }

    /// Applies the body of a ParameterStatus message.
    pub(super) fn update(&mut self, body: &[u8]) {
        let (name, rest) = split_cstring(body);
        self.insert(name, split_cstring(rest).0);
    }

    pub(super) fn set(&mut self, name: &str, value: &[u8]) {
        self.insert(name.as_bytes(), split_cstring(value).0);
    }

    fn insert(&mut self, name: &[u8], value: &[u8]) {
        let before = self.entries().filter(|(other, _)| *other < name);
        let after = self.entries().filter(|(other, _)| *other > name);
        let entries = before.chain([(name, value)]).chain(after);
        self.0 =
            Vec::from_iter(entries.flat_map(|(name, value)| [name, b"\0", value, b"\0"])).concat();
    }

    fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut texts = self.0.split(|byte| *byte == 0);
        std::iter::from_fn(move || texts.next().zip(texts.next()))
    }

    /// The value of a parameter; empty if it was not reported.
    pub(super) fn get(&self, name: &str) -> &[u8] {
        self.entries().find(|(own, _)| *own == name.as_bytes()).map_or(&[], |(_, value)| value)
    }

    /// Whether non-ASCII text differs between the client and the catalogs.
    pub(super) fn converts_text(&self) -> bool {
        let [client, server] = ["client_encoding", "server_encoding"].map(|name| self.get(name));
        client != server && client != b"SQL_ASCII" && server != b"SQL_ASCII"
    }

    /// The server's major version.
    pub(super) fn major_version(&self) -> u32 {
        let digits = self.get("server_version").iter().take_while(|b| b.is_ascii_digit()).take(4);
        digits.fold(0, |number, digit| number * 10 + u32::from(digit - b'0'))
    }

    /// Appends a ParameterStatus message for each value that differs from `known`.
    pub(super) fn encode_changes(&self, known: &Self, out: &mut Vec<u8>) {
        let known = Vec::from_iter(known.entries());
        for (name, value) in self.entries().filter(|entry| !known.contains(entry)) {
            out.extend(message(
                backend::PARAMETER_STATUS,
                &[name, &b"\0"[..], value, b"\0"].concat(),
            ));
        }
    }

    /// Returns the names and values of the parameters that affect how SQL constants are parsed and
    /// that differ from `other`. Returns all such parameters if `other` is `None`.
    pub(super) fn affecting_constants<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = (&'static str, &'a [u8])> {
        let names: &[&str] = if other == Some(self) { &[] } else { &AFFECT_CONSTANTS };
        let own = names.iter().map(|name| (*name, self.get(name)));
        own.filter(move |(name, value)| other.is_none_or(|other| *value != other.get(name)))
    }
}
