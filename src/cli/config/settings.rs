//! Client settings of `hactl`: its configuration file, endpoint selection and timeout parsing.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::{Client, Holder, SOCKET};
use quorate_host::fs;
use quorate_host::secret_file;
use serde::Deserialize;

use crate::config::local_node::{self, LocalNode};
use crate::datetime;
use crate::failure::Failure;

/// Contents of `hactl.toml`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HactlSettings {
    /// Nodes to connect to, as `host:port`.
    #[serde(default)]
    pub(crate) endpoints: Vec<String>,
    /// The cluster that `hactl` commands apply to when none is specified.
    #[serde(default)]
    pub(crate) cluster: Option<String>,
    /// An API token from `hactl access add`.
    #[serde(default)]
    key: Option<String>,
    /// The CA certificate that authenticates the nodes before the token is sent.
    #[serde(default)]
    authority: Option<String>,
}

impl HactlSettings {
    /// Reads the first `hactl` settings file that exists, or returns the defaults.
    pub(crate) fn find() -> Result<HactlSettings, Failure> {
        Self::read_first(&crate::settings_files())
    }

    /// Returns the client credentials, if an API token is configured.
    pub(crate) fn credentials(&self) -> Result<Option<Holder>, Failure> {
        match (&self.key, &self.authority) {
            (None, _) => Ok(None),
            (Some(key), Some(authority)) => {
                let credentials = Holder::new(key.trim(), authority);
                credentials.map(Some).map_err(|e| Failure::Usage(format!("hactl.toml: {e}")))
            }
            (Some(_), None) => Err(Failure::Usage(
                "hactl.toml has an API token (`key`) but no CA certificate (`authority`), so the \
                 token could be sent to an unverified server: copy `authority` from the output \
                 of `hactl access add`"
                    .to_owned(),
            )),
        }
    }

    pub(crate) fn read_first(paths: &[PathBuf]) -> Result<HactlSettings, Failure> {
        for path in paths {
            match fs::read_own_to_string(path) {
                Ok(text) => {
                    let file = Self::parse(path, &text)?;
                    let is_exposed = |meta| !secret_file::is_private(path, &meta);
                    if file.key.is_some() && fs::metadata(path).is_ok_and(is_exposed) {
                        let message = format!(
                            "{} contains an API token, but other users can access it: {}",
                            path.display(),
                            secret_file::hint(path)
                        );
                        return Err(Failure::Usage(message));
                    }
                    return Ok(file);
                }
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(Failure::Usage(format!("{}: {e}", path.display()))),
            }
        }
        Ok(HactlSettings::default())
    }

    fn parse(path: &Path, text: &str) -> Result<HactlSettings, Failure> {
        toml::from_str(text).map_err(|e| {
            let problem = e.message();
            let hint = "valid options are `endpoints` (a list of host:port), `cluster`, `key` and \
                 `authority`";
            Failure::Usage(format!("{}: {problem}; {hint}", path.display()))
        })
    }
}

/// Creates the API client for the endpoints `given` on the command line, or else for those of the
/// settings file or the local node.
pub(crate) fn client(
    given: &[String],
    file: &HactlSettings,
    timeout: Duration,
) -> Result<Client, Failure> {
    let is_local = file.key.is_none() && given.iter().all(|endpoint| endpoint.trim().is_empty());
    let node = if is_local { LocalNode::find() } else { LocalNode::default() };
    let mut endpoints = endpoints(given, file, &node.sockets);
    if endpoints.is_empty() {
        endpoints = node.controllers();
    }
    if endpoints.is_empty() {
        endpoints.push(local_node::default_endpoint());
    }
    let client = Client::new(&endpoints, timeout)?.holding(file.credentials()?);
    Ok(client.or_holding(move || node.credentials()))
}

/// Returns the endpoints to try, in order.
///
/// Endpoints from the command line or environment win. Otherwise the first of `sockets` that
/// accepts a connection comes first, unless an API token is configured, followed by the endpoints
/// in the file.
fn endpoints(given: &[String], file: &HactlSettings, sockets: &[String]) -> Vec<String> {
    let mut candidates: Vec<String> = Vec::new();
    if given.iter().all(|endpoint| endpoint.trim().is_empty()) {
        let opens = |socket: &&String| file.key.is_none() && UnixStream::connect(socket).is_ok();
        candidates.extend(sockets.iter().find(opens).map(|socket| format!("{SOCKET}{socket}")));
        candidates.extend(file.endpoints.iter().cloned());
    } else {
        candidates.extend(given.iter().cloned());
    }
    let mut out: Vec<String> = Vec::new();
    for endpoint in candidates.iter().map(|e| e.trim()).filter(|e| !e.is_empty()) {
        if !out.iter().any(|o| o == endpoint) {
            out.push(endpoint.to_owned());
        }
    }
    out
}

/// Parses a duration such as `500ms`, `10s`, `2m` or `10` (seconds). It must be nonzero and at most
/// one day.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match datetime::parse_duration_ms(text, &["ms", "", "s", "m", "min", "h", "d"])? {
        ms @ 1..=86_400_000 => Ok(Duration::from_millis(ms)),
        _ => Err("must be between 1ms and 1d".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        let ms = |t: &str| parse_duration(t).map(|d| d.as_millis());
        assert_eq!(ms("500ms"), Ok(500));
        assert_eq!(ms("10"), Ok(10_000));
        assert_eq!(ms("2m"), Ok(120_000));
        assert_eq!(ms("2h"), Ok(7_200_000));
        for bad in ["", "s", "0", "-1", "1.5s", "2d", "99999999999999999999", "25h"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn first_file_is_used_and_command_line_wins() {
        let dir = tempfile::tempdir().unwrap();
        let (none, some) = (dir.path().join("none.toml"), dir.path().join("some.toml"));
        std::fs::write(&some, "endpoints = ['a:1', 'b:2']\ncluster = 'main'\n").unwrap();
        let file = HactlSettings::read_first(&[none, some]).unwrap();
        assert_eq!(file.cluster.as_deref(), Some("main"));
        assert_eq!(endpoints(&[], &file, &[]), ["a:1", "b:2"]);
        assert_eq!(endpoints(&["c:3".into(), " c:3".into(), String::new()], &file, &[]), ["c:3"]);
        assert!(endpoints(&[], &HactlSettings::default(), &[]).is_empty());
    }

    #[test]
    fn invalid_file_is_a_usage_error() {
        let wrong = HactlSettings::parse(Path::new("x.toml"), "endpoint = 'a:1'");
        assert!(matches!(wrong, Err(Failure::Usage(m)) if m.contains("endpoints")));
    }
}
