//! Parses the bodies of Patroni's write requests. Status codes and messages are Patroni's wherever
//! it refuses the same request.

use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use quorate_domain::status::local_member::LocalMember;
use quorate_types::WallMillis;
use serde_json::{Map, Value};

use super::{ConfigPatch, reply};
use crate::patroni;
use crate::routes::HttpResponse;

/// A method and path that changes something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Switchover,
    Failover,
    CancelSwitchover,
    Restart,
    CancelRestart,
    Reload,
    Reinitialize,
    PatchConfig,
    PutConfig,
}

/// The operation that a REST write requests.
#[derive(Debug, Clone, PartialEq)]
pub enum WriteAction {
    Switchover {
        /// The member that the caller believes to be the primary.
        leader: String,
        candidate: Option<String>,
        at: Option<WallMillis>,
    },
    Failover {
        candidate: String,
    },
    CancelSwitchover,
    Restart(RestartOptions),
    CancelRestart,
    Reload,
    Reinitialize {
        /// Whether to cancel an operation that the member is running.
        force: bool,
    },
    Configure(ConfigPatch),
}

/// The conditions and the timing of a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestartOptions {
    /// Restart only a member with this role.
    pub role: Option<RestartRole>,
    /// Restart only if a changed parameter requires it.
    pub pending_only: bool,
    /// Restart only a server older than this `server_version_num`.
    pub below_version: Option<u32>,
    /// How long the response waits for the restart.
    pub timeout: Option<Duration>,
    pub at: Option<WallMillis>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartRole {
    Primary,
    Replica,
    /// No member has this role: all members of a standby cluster are replicas.
    StandbyLeader,
}

impl RestartOptions {
    /// Checks whether the member meets all conditions.
    pub fn matches(&self, local: &LocalMember, is_primary: bool) -> bool {
        let role = if is_primary { RestartRole::Primary } else { RestartRole::Replica };
        let version = patroni::server_version(&local.report.about.postgresql);
        self.role.is_none_or(|wanted| wanted == role)
            && (!self.pending_only || !local.report.settings.pending.is_empty())
            && self.below_version.is_none_or(|limit| (1..limit).contains(&version))
    }
}

impl Endpoint {
    pub(super) fn find(method: &str, path: &str) -> Option<Self> {
        Some(match (method, path) {
            ("POST", "/switchover") => Self::Switchover,
            ("POST", "/failover") => Self::Failover,
            ("DELETE", "/switchover") => Self::CancelSwitchover,
            ("POST", "/restart") => Self::Restart,
            ("DELETE", "/restart") => Self::CancelRestart,
            ("POST", "/reload") => Self::Reload,
            ("POST", "/reinitialize") => Self::Reinitialize,
            ("PATCH", "/config") => Self::PatchConfig,
            ("PUT", "/config") => Self::PutConfig,
            _ => return None,
        })
    }

    pub(super) fn requires_body(self) -> bool {
        matches!(self, Self::Switchover | Self::Failover | Self::PatchConfig | Self::PutConfig)
    }

    pub(super) fn parse(self, body: &[u8]) -> Result<WriteAction, HttpResponse> {
        let fields = match body.trim_ascii() {
            [] => Map::new(),
            json => serde_json::from_slice(json)
                .map_err(|error| reply(400, format!("the body is not a JSON object: {error}")))?,
        };
        if fields.is_empty() && self.requires_body() {
            return Err(reply(400, "the body must be a JSON object with at least one key"));
        }
        let mut fields = BodyFields(fields);
        let action = match self {
            Self::PatchConfig => return Ok(WriteAction::Configure(ConfigPatch::merge(fields.0))),
            Self::PutConfig => return Ok(WriteAction::Configure(ConfigPatch::replace(fields.0))),
            Self::Switchover | Self::Failover => change_primary(&mut fields, self)?,
            Self::CancelSwitchover => WriteAction::CancelSwitchover,
            Self::Restart => WriteAction::Restart(restart(&mut fields)?),
            Self::CancelRestart => WriteAction::CancelRestart,
            Self::Reload => WriteAction::Reload,
            Self::Reinitialize => reinitialize(&mut fields)?,
        };
        match fields.0.keys().next() {
            None => Ok(action),
            Some(key) if self == Self::Restart => {
                Err(reply(400, format!("Unknown filter for the scheduled restart: {key}")))
            }
            Some(key) => Err(reply(400, format!("unknown key {key:?}: remove it"))),
        }
    }
}

/// The keys of a request body that have not been read yet.
struct BodyFields(Map<String, Value>);

impl BodyFields {
    /// Removes a key. Templates write null or an empty string for a value that is not set.
    fn take(&mut self, key: &str) -> Option<Value> {
        self.0.remove(key).filter(|value| !value.is_null() && value.as_str() != Some(""))
    }

    fn text(&mut self, key: &str) -> Result<Option<String>, HttpResponse> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(reply(400, format!("{key} = {other}: must be a string"))),
        }
    }

    fn flag(&mut self, key: &str) -> Result<bool, HttpResponse> {
        let Some(value) = self.take(key) else { return Ok(false) };
        parse_flag(&value)
            .ok_or_else(|| reply(400, format!("{key} = {value}: must be true or false")))
    }
}

fn change_primary(
    fields: &mut BodyFields,
    endpoint: Endpoint,
) -> Result<WriteAction, HttpResponse> {
    let leader = fields.text("leader")?;
    let candidate = fields.text("candidate")?.or(fields.text("member")?);
    let at = fields.text("scheduled_at")?;
    let is_failover = endpoint == Endpoint::Failover;
    let refusal = match (leader, candidate) {
        (_, None) if is_failover => "Failover could be performed only to a specific candidate",
        _ if is_failover && at.is_some() => "Failover can't be scheduled",
        (None, Some(candidate)) if is_failover => return Ok(WriteAction::Failover { candidate }),
        (None, _) => "Switchover could be performed only from a specific leader",
        (leader, candidate) if leader == candidate => "Switchover target and source are the same",
        // A failover that names the primary is a switchover in Patroni too.
        (Some(leader), candidate) => {
            let at = at.map(|at| parse_schedule(&at, "switchover")).transpose()?;
            return Ok(WriteAction::Switchover { leader, candidate, at });
        }
    };
    Err(reply(400, refusal))
}

fn restart(fields: &mut BodyFields) -> Result<RestartOptions, HttpResponse> {
    let role = match fields.text("role")?.as_deref() {
        None => None,
        // Patroni before 4.0 says "master".
        Some("primary" | "master") => Some(RestartRole::Primary),
        Some("replica") => Some(RestartRole::Replica),
        Some("standby_leader") => Some(RestartRole::StandbyLeader),
        Some(_) => {
            let text = "PostgreSQL role should be either primary, standby_leader, or replica";
            return Err(reply(400, text));
        }
    };
    let timeout = fields.take("timeout").map(|value| {
        let ms = parse_milliseconds(&value).filter(|ms| *ms > 0);
        ms.ok_or_else(|| reply(400, "Timeout should be a positive number of seconds"))
    });
    Ok(RestartOptions {
        role,
        pending_only: fields.flag("restart_pending")?,
        below_version: fields.text("postgres_version")?.map(|v| parse_version(&v)).transpose()?,
        timeout: timeout.transpose()?.map(Duration::from_millis),
        at: fields.text("schedule")?.map(|at| parse_schedule(&at, "restart")).transpose()?,
    })
}

fn reinitialize(fields: &mut BodyFields) -> Result<WriteAction, HttpResponse> {
    if fields.flag("from_leader")? {
        let text = "from_leader has no equivalent: remove it; the source is chosen automatically";
        return Err(reply(400, text));
    }
    Ok(WriteAction::Reinitialize { force: fields.flag("force")? })
}

/// Converts `15.4` or `9.6.2` to a `server_version_num`.
fn parse_version(text: &str) -> Result<u32, HttpResponse> {
    let parts: Option<Vec<u32>> =
        text.split('.').map(|part| part.parse::<u8>().ok().map(u32::from)).collect();
    match parts.as_deref() {
        Some(&[major, minor]) if major >= 10 => Ok(major * 10_000 + minor),
        Some(&[major, minor, patch]) => Ok(major * 10_000 + minor * 100 + patch),
        _ => Err(reply(
            400,
            format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {text}"),
        )),
    }
}

/// Parses an ISO 8601 time with an offset, also as `date` and PostgreSQL print it.
fn parse_schedule(text: &str, action: &str) -> Result<WallMillis, HttpResponse> {
    let text = text.trim().replace(" UTC", "Z").replace(" +", "+").replace(" -", "-");
    match text.parse::<Timestamp>() {
        Ok(at) => Ok(WallMillis(u64::try_from(at.as_millisecond()).unwrap_or(0))),
        Err(_) if text.parse::<DateTime>().is_ok() => {
            Err(reply(400, format!("Timezone information is mandatory for the scheduled {action}")))
        }
        Err(_) => Err(reply(
            422,
            "Unable to parse scheduled timestamp. It should be in an unambiguous format, e.g. ISO \
             8601",
        )),
    }
}

/// Parses a Boolean in the spellings that Patroni accepts.
pub(super) fn parse_flag(value: &Value) -> Option<bool> {
    match plain_text(value)?.to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" | "1" => Some(true),
        "false" | "off" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a duration. A number without a unit means seconds.
pub(super) fn parse_milliseconds(value: &Value) -> Option<u64> {
    let units =
        [("", 1000), ("ms", 1), ("s", 1000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    parse_amount(value, &units)
}

/// Parses a whole number, and multiplies it by the factor of its unit.
pub(super) fn parse_amount(value: &Value, units: &[(&str, u64)]) -> Option<u64> {
    let text = plain_text(value)?;
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim())?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Returns a string, number or Boolean as text.
pub(super) fn plain_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}
