//! Accessors for the parts of `hactl status -o json` that tests use.

use std::time::Duration;

use serde_json::Value;

/// Parsed output of `hactl status`.
#[derive(Debug, Clone)]
pub struct Status(pub Value);

/// Status of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub name: String,
    pub zone: Option<String>,
    /// `primary`, `standby`, `sealed`, `down`, ...
    pub role: String,
    /// Whether the member streams from the current primary.
    pub streaming: bool,
    /// Whether the member's data counts for a failover quorum.
    pub counts: bool,
    /// Whether the member's tags allow it to be a synchronous standby while it streams from the
    /// primary.
    pub sync_eligible: bool,
    /// Configured upstream for cascading replication.
    pub replicatefrom: Option<String>,
    /// `reporting`, `silent`, ...
    pub reachability: String,
    /// Age of the member's last report, if the leader has one.
    pub report_age: Option<Duration>,
    pub problems: Vec<String>,
}

impl MemberStatus {
    /// Checks whether the member's tags allow it to be a synchronous standby of `primary`.
    fn is_sync_eligible_for(&self, primary: &str) -> bool {
        self.sync_eligible && self.replicatefrom.as_deref().is_none_or(|from| from == primary)
    }
}

impl Status {
    /// Returns the status of the first cluster.
    pub fn cluster(&self) -> &Value {
        &self.0["clusters"][0]
    }

    /// Checks whether the status came from the Raft leader.
    pub fn is_from_leader(&self) -> bool {
        self.0["from_leader"] == true
    }

    /// Returns the node name of the Raft leader.
    pub fn raft_leader(&self) -> Option<String> {
        text(&self.0["raft"]["leader"])
    }

    /// The highest granted epoch.
    pub fn epoch(&self) -> u64 {
        self.cluster()["epoch"].as_u64().unwrap_or(0)
    }

    /// The member that is open for writes.
    pub fn primary(&self) -> Option<String> {
        text(&self.cluster()["primary"])
    }

    /// Returns the holder of the highest epoch and the stage of its tenure.
    pub fn tenure(&self) -> (String, String) {
        let tenure = &self.cluster()["tenure"];
        let or_empty = |v| text(v).unwrap_or_default();
        (or_empty(&tenure["member"]), or_empty(&tenure["stage"]))
    }

    /// Checks whether the highest epoch is closed.
    pub fn is_closed(&self) -> bool {
        !self.cluster()["tenure"]["closed"].is_null()
    }

    pub fn system_id(&self) -> Option<String> {
        text(&self.cluster()["system_id"])
    }

    /// Returns all members.
    pub fn members(&self) -> Vec<MemberStatus> {
        let list = self.cluster()["members"].as_array().cloned().unwrap_or_default();
        list.iter().map(member).collect()
    }

    pub fn member(&self, name: &str) -> Option<MemberStatus> {
        self.members().into_iter().find(|m| m.name == name)
    }

    /// Checks whether a member has the alarm `code`.
    pub fn has_alarm(&self, member: &str, code: &str) -> bool {
        let members = self.cluster()["members"].as_array().into_iter().flatten();
        let alarms = members.filter(|m| m["name"] == member).filter_map(|m| m["alarms"].as_array());
        alarms.flatten().any(|alarm| alarm["code"] == code)
    }

    /// Returns the standbys of the newest synchronous configuration.
    pub fn synchronous(&self) -> Vec<String> {
        let syncs = self.cluster()["syncs"].as_array().cloned().unwrap_or_default();
        let members = syncs.last().and_then(|s| s["members"].as_array().cloned());
        members.unwrap_or_default().iter().filter_map(text).collect()
    }

    /// Names a member whose last report is older than `age`.
    pub fn report_older_than(&self, age: Duration) -> Option<String> {
        let stale = self.members().into_iter().find(|m| m.report_age.is_none_or(|is| is >= age))?;
        Some(format!("{} has not reported in the last {age:?}", stale.name))
    }

    /// Returns why a cluster of `count` members is not healthy. Healthy means one open primary, all
    /// others streaming and counting for quorums, and no operation in progress.
    pub fn unhealthy_reason(&self, count: usize) -> Option<String> {
        let refuse = |reason: &str| Some(reason.to_owned());
        if !self.is_from_leader() {
            return refuse("the Raft leader does not respond");
        }
        let Some(primary) = self.primary() else { return refuse("there is no primary") };
        if self.is_closed() || self.tenure() != (primary.clone(), "active".to_owned()) {
            return refuse("the epoch is not active");
        }
        if !self.cluster()["operation"].is_null() {
            return refuse("an operation is in progress");
        }
        let members = self.members();
        if members.len() != count {
            return Some(format!("{} members are listed", members.len()));
        }
        for m in &members {
            let fit = match m.name == primary {
                true => m.role == "primary",
                false => m.role == "standby" && m.streaming,
            };
            if !fit || !m.counts || m.reachability != "reporting" {
                return Some(format!("{m:?}"));
            }
        }
        let mut listed = self.cluster()["members"].as_array().into_iter().flatten();
        if let Some(member) = listed.find(|member| member["reads_withheld"] == true) {
            return Some(format!("{} gets no reads", member["name"]));
        }
        let syncs = self.cluster()["syncs"].as_array().map_or(0, Vec::len);
        let asynchronous = self.cluster()["sync_policy"]["mode"] == "async";
        let leaves_zone = self.cluster()["sync_policy"]["commits_leave_zone"] == true;
        let excluded_zone = self.member(&primary).and_then(|m| m.zone).filter(|_| leaves_zone);
        let others = members
            .iter()
            .filter(|m| m.name != primary && m.is_sync_eligible_for(&primary))
            .filter(|m| excluded_zone.is_none() || m.zone != excluded_zone)
            .count();
        let counted = if asynchronous { 0 } else { others };
        if syncs != 1 || self.synchronous().len() != counted {
            return Some(format!("the synchronous standbys are {}", self.cluster()["syncs"]));
        }
        None
    }
}

fn member(value: &Value) -> MemberStatus {
    let or_empty = |v| text(v).unwrap_or_default();
    let problems = value["problems"].as_array().cloned().unwrap_or_default();
    MemberStatus {
        name: or_empty(&value["name"]),
        zone: text(&value["zone"]),
        role: or_empty(&value["role"]),
        streaming: value["streaming"] == true,
        counts: value["counts"] == true,
        sync_eligible: {
            let tags = &value["tags"];
            let set = |tag: &str| tags[tag] == true;
            let delayed = tags["delay_ms"].as_u64().unwrap_or(0) > 0;
            !(set("nofailover") || set("nosync") || delayed)
        },
        replicatefrom: text(&value["tags"]["replicatefrom"]),
        reachability: or_empty(&value["reachability"]),
        report_age: value["report_age_ms"].as_u64().map(Duration::from_millis),
        problems: problems.iter().filter_map(text).collect(),
    }
}

/// Returns the value if it is a non-empty string.
fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|t| !t.is_empty()).map(str::to_owned)
}
