//! The rule table: the stable name, error code and hint of every refusal and planner finding.
//!
//! The error enums keep their data and messages, and name their rule. The hint and the code
//! returned to callers are defined only here. The troubleshooting guide explains each rule, and a
//! test checks it against this table.

/// A named reason why a request is refused or the planner waits, with its error code and hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// The rule's name, used by programs and in the manual. Stable across versions.
    pub name: &'static str,
    /// Hint for the operator; empty if the condition resolves itself or the message already says
    /// what to do.
    pub hint: &'static str,
    pub code: RuleCode,
}

/// Category of a refusal, for callers to tell them apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleCode {
    /// The request is malformed.
    Invalid,
    /// The object that the request refers to does not exist.
    Missing,
    /// The object to create already exists.
    Exists,
    /// The request was refused because one of its preconditions failed.
    Refused,
    /// The request was based on an outdated state; read the state again.
    Stale,
    /// No node can answer now. Nothing was changed.
    Unavailable,
    /// The request may or may not take effect.
    Unknown,
    /// The request was refused because a limit was reached.
    Exhausted,
    /// The request is for another control plane, or the caller lacks permission.
    Denied,
    /// The caller is not authenticated.
    Unproven,
}

/// Defines rules in groups that share a code and hint. Generates `rule!("name")`, which accepts
/// only these names.
macro_rules! rules {
    ($($($name:tt)|+ => $code:ident $hint:literal;)+) => {
        /// Expands to the entry of the rule table (name, error code and hint) with the given name.
        #[macro_export]
        macro_rules! rule {
            $($(($name) => {
                $crate::rule::Rule { name: $name, hint: $hint, code: $crate::rule::RuleCode::$code }
            };)+)+
        }

        impl Rule {
            /// The rules of all refusals and planner findings.
            pub const ALL: &[Self] = &[$($(rule!($name)),+),+];
        }
    };
}

rules! {
    // Requests and routing
    "request.valid" => Invalid "correct the request";
    "request.id-unused" => Refused "";
    "schedule.valid" => Invalid "see `hactl operation list`";
    "leader.here" => Unavailable "ask the leader, which hactl finds for you";
    "leader.available" =>
        Unavailable "more than half of the controllers must run and reach each other";
    "node.serving" => Unavailable "ask another node";
    "outcome.known" => Unknown "see `hactl history` before trying again";
    "watch.bound" => Exhausted "end some watches, or ask another node";
    "control-plane.same" => Denied "check the endpoints: they belong to another control plane";
    "cluster.exists" | "member.exists" => Missing "see `hactl status` for the names";
    "operation.exists" => Missing "see `hactl history`";
    "command.effect" | "epoch.current" | "epoch.open" | "epoch.closed-before-grant" |
    "epoch.stage" | "lease.guard" | "lease.leadership" | "sync.current" =>
        Stale "the cluster has moved on: look at `hactl status` and try again";
    "epoch.stop-proven" | "lineage.valid" | "sync.valid" | "operation.checks" | "settled" =>
        Refused "";
    // Access control
    "access.closed" => Unproven "run hactl on a node as root, or ask an administrator for a key: \
        `hactl access add`";
    "access.key" | "access.key-ended" => Unproven "ask an administrator for another key";
    "access.role" => Denied "ask somebody whose role allows it";
    "access.target" => Invalid "check the endpoints";
    "access.encrypted" => Refused "run the `hanode join` of this version";
    "access.token-encrypted" => Refused "connect with TLS, or run hactl as root on a node; replace a \
        token that was sent in clear text";
    "access.all-nodes-new" => Refused "install this version on all nodes first";
    "access.nodes-encrypt" => Refused "upgrade them, or find out what breaks TLS on the way; they \
        are forgotten ten minutes after their last plain connection";
    "key.name-free" => Exists "remove it first, or choose another name";
    "key.exists" => Missing "see `hactl access`";
    "key.bound" => Exhausted "remove some";
    "key.digest" => Invalid "";
    // Bootstrap and adoption
    "bootstrap.all-members" => Refused "start hanode on that member's node, and see that it \
        reaches the controllers; if the member is not to exist, take it out of bootstrap_members";
    "bootstrap" => Refused "mend the cause on that node; hanode tries again";
    "data.no-bootstrap-beside" => Refused "if you need the data, adopt it, or start the control \
        plane that knows it; if not, move the directory away";
    "data.system-identifier" | "adopt" | "adopt.waits" => Refused "";
    "adopt.all-members" | "adopt.data" => Refused "see `hactl explain` for what each member holds";
    "adopt.ready" => Refused "do what it says, then try again: `hactl cluster adopt --dry-run`";
    "adopt.one-cluster" | "adopt.valid" => Refused "see `hactl explain`";
    "adopt.standby" => Refused "name the primary, or promote it by hand first: `pg_ctl promote`";
    "adopt.one-primary" | "adopt.newest" | "adopt.primary" =>
        Refused "see `hactl explain`, and name the primary: `hactl cluster adopt --primary NAME`";
    // Clusters
    "cluster.new" => Exists "see `hactl cluster list`";
    "cluster.removed" => Refused "create it again: `hactl cluster create NAME -f SPEC.toml`";
    "cluster.members-run" => Refused "remove them first, or give --force: they are stopped then";
    "cluster.members-silent" => Refused "start hanode on their nodes, wait a moment for their \
        reports, or give --force if they are gone";
    "cluster.not-stopped" => Refused "wait until `hactl status` shows that it has stopped, or give \
        --force: it stops then, or when its lease ends";
    "cluster.paused" => Refused "`hactl resume` first";
    "cluster.is-paused" => Refused "see `hactl status`";
    "cluster.phase" => Refused "";
    // Members
    "member.remove-standby" => Refused "use `hactl switchover`, then remove it";
    "member.remove-while-active" => Stale "wait until there is a primary: see `hactl explain`";
    "member.last" => Refused "use `hactl cluster remove`";
    "member.leaving" => Refused "see `hactl member list`";
    "member.counts" => Refused "wait a moment, see `hactl explain`";
    "member.write-quorum" | "member.others-stream" =>
        Refused "add a member or wait for one first, or lower write_quorum_min";
    "member.removed" => Refused "permit it again: `hactl member add NAME`";
    "failsafe.last-peer" => Refused "begin an epoch in which others are peers, or which has no \
        failsafe: `hactl switchover` or `hactl restart` of the primary, where no other member is \
        to stay after `hactl config set failsafe=false`; then remove it";
    "failsafe.peer-sealed" | "member.follows" | "member.new" | "member.node" |
    "member.nothing-to-permit" | "member.unique" | "member.primary-may-lead" |
    "member.settled-before-tags" | "member.last-may-lead" => Refused "";
    "member.reports" =>
        Refused "see that hanode runs on that member's node and that it reaches the controllers";
    "member.version" => Refused "install the version of the other nodes on that member's node, and \
        restart hanode there";
    "member.problem" =>
        Refused "wait, hanode tries again; if it stays, see hanode's log on that node";
    // Operations
    "operation.one-at-a-time" => Refused "wait until it has ended: `hactl history --follow`";
    "operation.one-a-member" =>
        Refused "wait until it has ended, or call it off: `hactl operation cancel`";
    "operation.standby-only" => Refused "switch over first, `hactl switchover`; a primary is \
        restarted where it is by `hactl restart MEMBER --in-place`";
    "operation.version" => Refused "install the newest version on all nodes first";
    "operation.revocable" =>
        Refused "it ends at its deadline at the latest: see `hactl operation show`";
    "operation.failed" => Refused "mend what is named, and start the operation again";
    "operation.scheduled" | "operation.under-way" => Refused "";
    "restart.pending" => Refused "`hactl restart --rolling` without --pending restarts all";
    "restart.running" => Refused "hanode starts it as soon as it can: see `hactl explain`";
    "reinitialise.write-quorum" => Refused "bring another standby back first, see `hactl status`";
    "failover.primary-gone" => Refused "use `hactl switchover`; if that cannot stop the primary, \
        `hanode stop` on its node does, and a standby takes over without a loss";
    // Switchovers
    "switchover" =>
        Refused "nothing: if it does not stop in time, the operation fails and it stays primary";
    "switchover.primary" =>
        Refused "`hactl explain` says what is missing; `hactl failover` starts a failover by hand";
    "switchover.read-quorum" => Refused "";
    "switchover.target" => Refused "see `hactl status` for the state of each standby";
    "switchover.target-is-standby" => Refused "name a standby, or none for the best one";
    "member.nofailover" | "switchover.target-tag" =>
        Refused "name another standby, or remove its nofailover tag";
    "switchover.target-reports" =>
        Refused "see that hanode runs on its node and reaches the leader";
    "switchover.target-lag" | "switchover.target-proven" | "switchover.target-streams" =>
        Refused "wait until it has caught up, see `hactl status`, or name another standby";
    "switchover.target-slots" => Refused "wait half a minute until it is copied, drop a slot that \
        nobody reads, or go ahead without it: --accept-slot-loss";
    "switchover.target-room" => Refused "make room on its disks, or name another standby";
    "switchover.target-ready" =>
        Refused "fix the error (`hactl doctor` has a hint), or name another standby";
"switchover.target-sessions" => Refused "fix the cause of its alarm, or name another standby";
    "switchover.target-version" =>
        Refused "install the newer version there, or name another standby";
    "switchover.target-sealed" =>
        Refused "nothing: if it does not answer in time, the best of the others takes over";
    // Failovers and synchronous replication
    "takeover.read-quorum" | "recovery.all-sealed" => Refused "wait for the missing members, or \
        start them: they may have acknowledged commits that nobody else has";
    "takeover.candidate" => Refused "start members that may be primary, or take their tags \
        nofailover and delay_ms away";
    "takeover.max-lag" => Refused "start the old primary or a member that has more; \
        `hactl failover --accept-data-loss` promotes without what is missing";
    "takeover.best-candidate" | "takeover.evidence" =>
        Refused "wait; if it stays, keep the logs of hanode and report it";
    "takeover.catch-up" => Refused "";
"takeover.lease-lost" =>
        Refused "see whether the node of that member, its hanode and its network are well";
    "takeover.unreachable" =>
        Refused "check firewalls and routes to the PostgreSQL port of the primary";
    "takeover.crash-bound" => Refused "see in PostgreSQL's log what kills it; if that member \
        cannot return, `hactl failover` promotes another";
    "promotion" | "takeover.expiry" | "takeover.grant" | "takeover.likely-quorum" |
    "takeover.proven-stop" | "takeover.room" | "takeover.silenced" | "sync.floor" | "sync.joint-change" => Refused "";
    "sync.write-quorum" => Refused "see below why the standbys do not stream, and bring them back; \
        with a lower write_quorum_min commits go on without them";
    // Cluster configuration
    "spec.valid" => Invalid "";
    "spec.catalogue" => Unavailable "start a member, and try again in a moment; or take it \
        unchecked with --no-validate";
    "spec.current" =>
        Stale "look at what changed with `hactl config history`, and make the change again";
    "spec.revision" => Missing "see `hactl config history` for those that are kept";
    "spec.fixed" => Refused "leave it as it is";
    "spec.refused" => Refused "";
    // Nodes of the control plane
    "node.exists" => Missing "see `hactl node list` for the names";
    "node.answers" => Unavailable "start hanode there, or find out what keeps the nodes apart";
    "node.version" => Refused "install the version of the other nodes there";
    "node.one-change" => Refused "wait until it has ended, see `hactl node list`; \
        `hactl node remove` gives up a node that does not come";
    "node.no-members" =>
        Refused "move the members away first; for a node that is dead for good: `--force`";
    "node.force-dead-only" => Refused "remove its members first, or stop it for good";
    "node.majority" =>
        Refused "start the controllers that do not answer, or remove those that are dead";
    "node.leaving" => Refused "see `hactl node list`";
    "node.removal-not-begun" =>
        Refused "wait until it is done, and add the host anew: `hactl node add`";
    "node.all-answer" => Refused "start them, or remove those that are dead: `hactl node remove`";
    "node.one-secret" => Refused "write the new secret on the nodes that `hactl access` names";
    "node.invited" => Unproven "make another join file: `hactl node add`";
    "node.invitation-unused" => Unproven "if it was not you: change the secret; then make another \
        join file with `hactl node add`";
    "node.not-last" => Refused "a control plane keeps at least one controller";
    "node.address-free" | "node.bound" | "node.id-unused" | "node.name-free" => Refused "";
    // Recovery of a control plane
    "recovery.all-controllers" => Refused "if the machine is alive: stop its hanode, run \
        `hactl retire --data-dir DIR --for NODE` there, where NODE is this node, and give the \
        receipt with --receipt; if it is off for ever: --lost NAME";
    "recovery.removed" => Refused "run `hactl recover` on one of those";
    "recovery.longest-log" => Refused "run `hactl retire --for NODE` here and `hactl recover` \
        there. A store that is retired for another is recovered from by statement only: compare \
        the ends of the logs first, with `hactl retire --dry-run`";
    "recovery.id" =>
        Refused "give one with --id that no node ever had, and the same in the file of its hanode";
    "recovery.above" | "recovery.all-members" | "recovery.members-complete" | "recovery.receipt" |
    "recovery.newest-generation" | "recovery.raise-epoch" | "recovery.statement" |
    "recovery.state-too-old" | "recovery.voter" => Refused "";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_names_are_unique() {
        let names: std::collections::BTreeSet<&str> = Rule::ALL.iter().map(|r| r.name).collect();
        assert_eq!(names.len(), Rule::ALL.len());
    }
}
