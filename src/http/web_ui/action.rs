//! Parses the actions that an operator can request in the web UI.

use serde_json::Value;

use super::WebUiError;

/// Maximum duration of a pause of automatic operations requested in the web UI, in minutes (one
/// week).
const PAUSE_MINUTES_MAX: u64 = 7 * 24 * 60;

/// The cluster operation that an operator requests in the web UI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActionKind {
    /// Switch over to another member.
    Switchover {
        /// The member to promote in the switchover. Empty selects the best candidate.
        member: String,
    },
    /// Restart a standby.
    Restart { member: String },
    /// Pause automatic operations.
    Pause {
        /// How long to pause automatic operations, in minutes. 0 pauses until resumed.
        minutes: u64,
    },
    /// Resume automatic operations after a pause.
    Resume,
}

/// An action requested in the web UI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UiAction {
    pub kind: ActionKind,
    pub cluster: String,
    /// The cluster's epoch as shown in the web UI. The action is rejected if the epoch has changed
    /// since.
    pub epoch: u64,
    /// Validate the action without performing it.
    pub dry_run: bool,
    /// Idempotency key, so that a retried action is performed only once.
    pub id: String,
}

impl UiAction {
    /// Parses a web UI action from a JSON request body.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, WebUiError> {
        let bad = |message: String| {
            let form = r#"{"act":"switchover","cluster":"main","member":"b","epoch":3,"dry_run":true,"id":"1"}"#;
            WebUiError::new(400, message, format!("a valid request looks like {form}"))
        };
        let value: Value =
            serde_json::from_slice(bytes).map_err(|e| bad(format!("invalid JSON: {e}")))?;
        let text = |name: &str| value[name].as_str().unwrap_or_default().to_owned();
        let number = |name: &str| value[name].as_u64().unwrap_or(0);
        let member = text("member");
        let kind = match text("act").as_str() {
            "switchover" => ActionKind::Switchover { member },
            "restart" if member.is_empty() => {
                return Err(bad("a restart requires a member name".to_owned()));
            }
            "restart" => ActionKind::Restart { member },
            "pause" if number("minutes") > PAUSE_MINUTES_MAX => {
                return Err(bad(format!("minutes must not exceed {PAUSE_MINUTES_MAX} (one week)")));
            }
            "pause" => ActionKind::Pause { minutes: number("minutes") },
            "resume" => ActionKind::Resume,
            other => {
                return Err(bad(format!(
                    "invalid act {other:?}: expected switchover, restart, pause or resume"
                )));
            }
        };
        let epoch = number("epoch");
        if epoch == 0 {
            return Err(bad("epoch is required: send the cluster's current timeline".to_owned()));
        }
        let dry_run = value["dry_run"].as_bool().unwrap_or(true);
        Ok(Self { kind, cluster: text("cluster"), epoch, dry_run, id: text("id") })
    }
}
