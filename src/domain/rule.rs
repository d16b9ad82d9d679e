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
    "request.valid" => Invalid "correct the value named in the message and try again";
    "request.id-unused" => Refused "";
    "upgrade.newer-version" | "upgrade.keep-back" => Invalid "";
    "upgrade.standbys" =>
        Refused "bring the missing standbys back, or omit --keep-back; `hactl status` shows them";
    "upgrade.finished" | "upgrade.exists" | "upgrade.way-back" | "upgrade.step" => Refused "";
    "schedule.valid" => Invalid "choose another time; `hactl operation list` shows what is already scheduled";
    "leader.here" => Unavailable "send the request to the Raft leader; hactl does this automatically";
    "leader.available" =>
        Unavailable "check that a majority of the controllers are running (`systemctl status quorate`) \
             and can reach each other";
    "node.serving" => Unavailable "connect to another node with --endpoint";
    "outcome.known" => Unknown "run `hactl history` to see whether the change took effect before you try again";
    "api.busy" => Unavailable "try again; ask for one cluster instead of all, or poll less often";
    "watch.bound" => Exhausted "close some watches (such as `hactl top` or `hactl events --follow`), or connect to \
         another node with --endpoint";
    "control-plane.same" => Denied "check --endpoint and the endpoints in hactl.toml: they belong to another control plane";
    "cluster.exists" => Missing "run `hactl cluster list` to list the clusters";
    "member.exists" => Missing "run `hactl status` to list the members";
    "operation.exists" => Missing "run `hactl operation list` for current operations, or `hactl history` for past ones";
    "command.effect" | "epoch.current" | "epoch.open" | "epoch.closed-before-grant" |
    "epoch.stage" | "lease.guard" | "lease.leadership" | "sync.current" =>
        Stale "the cluster state changed in the meantime; check `hactl status` and try again";
    "epoch.stop-proven" | "lineage.valid" | "sync.valid" | "operation.checks" | "settled" =>
        Refused "";
    // Access control
    "access.closed" => Unproven "run hactl as root on a node, or ask an administrator to create an API token with `hactl \
         access add NAME --role ROLE`";
    "access.key" | "access.key-ended" => Unproven "ask an administrator for a new API token: `hactl access add NAME --role ROLE`";
    "access.role" => Denied "use an API token with the required role, or run hactl as root on a node";
    "access.target" => Invalid "check --endpoint and the endpoints in hactl.toml against `hactl node list`";
    "access.encrypted" => Refused "install this version of Quorate on the new node, then run `hanode join` again";
    "access.token-encrypted" => Refused "connect with TLS, or run hactl as root on a node; replace a \
        token that was sent in clear text";
    "access.all-nodes-new" => Refused "upgrade all nodes to this version first";
    "access.nodes-encrypt" => Refused "upgrade these nodes, or check what interferes with TLS between the nodes; try again ten \
         minutes after their last unencrypted connection";
    "key.name-free" => Exists "choose another name, or remove the existing token with `hactl access remove NAME`";
    "key.exists" => Missing "run `hactl access` to list the API tokens";
    "key.bound" => Exhausted "remove unused API tokens with `hactl access remove NAME`";
    "key.digest" => Invalid "";
    // Bootstrap and adoption
    "bootstrap.all-members" => Refused "run `systemctl status quorate` on that member's node and check that it can reach the \
         controllers; if the member should not exist, remove it from bootstrap_members";
    "bootstrap.locale" => Refused "install what that node lacks, or choose another value with `hactl config set \
         initdb.locale=NAME`; initdb then starts automatically";
    "bootstrap" => Refused "fix the error on that node; hanode retries automatically";
    "data.no-bootstrap-beside" => Refused "to keep the data, adopt it (`hactl cluster adopt`) or start the control plane that \
         manages it; otherwise move the data directory away";
    "data.system-identifier" | "adopt" | "adopt.waits" => Refused "";
    "adopt.all-members" | "adopt.data" => Refused "run `hactl explain` to see what each member's data directory contains";
    "source.round" => Stale "check `hactl status`, then run the command again";
    "source.stage" | "source.primary" | "source.last-record" => Refused "`hactl status` shows the source's servers, and the command that continues";
    "source.permit" => Refused "`hactl status` lists the unfinished commands";
    "source.unreplicated" => Refused "drop the slots, and make the tables logged or use --discard-unlogged";
    "source.archive" => Refused "fix archive_command; `hactl doctor` has the details";
    "source.collation" => Refused "use the same operating system release on both sides, or remove that member; `hactl doctor` names the collation";
    "source.valid" => Invalid "";
    "source.demoted" => Refused "stop that server, and keep it from starting as a primary";
    "source.lag" => Refused "wait until replay has caught up; `hactl status` shows the lag";
    "adopt.ready" => Refused "fix the reported problems, then check again with `hactl cluster adopt --dry-run`";
    "adopt.one-cluster" | "adopt.valid" => Refused "run `hactl explain` to see what each member's data directory contains";
    "adopt.standby" => Refused "name the primary with --primary, or promote this standby first with `pg_ctl promote`";
    "adopt.one-primary" | "adopt.newest" | "adopt.primary" =>
        Refused "compare the members with `hactl explain`, then name the primary: `hactl cluster \
             adopt --primary NAME`";
    // Clusters
    "cluster.new" => Exists "choose another name; `hactl cluster list` shows the names in use";
    "cluster.removed" => Refused "create it again with `hactl cluster create NAME -f FILE`";
    "cluster.members-run" => Refused "remove the members first with `hactl member remove NAME`, or use --force to stop them";
    "cluster.members-silent" => Refused "run `systemctl start quorate` on their nodes and wait for them to report, or use \
         --force if the nodes are permanently lost";
    "cluster.not-stopped" => Refused "wait until `hactl status` shows that the primary has stopped, or use --force: the \
         primary then stops, at the latest when its lease expires";
    "cluster.paused" => Refused "run `hactl resume` first";
    "cluster.is-paused" => Refused "`hactl status` shows whether the cluster is paused";
    "cluster.phase" => Refused "";
    // Members
    "member.remove-standby" => Refused "run `hactl switchover` first, then remove the member";
    "member.remove-while-active" => Stale "wait until the cluster has a primary; `hactl explain` shows what it is waiting for";
    "member.last" => Refused "remove the whole cluster with `hactl cluster remove NAME`";
    "member.leaving" => Refused "run `hactl member list` to follow the removal";
    "member.counts" => Refused "try again in a moment; `hactl explain` shows what the cluster is waiting for";
    "member.write-quorum" | "member.others-stream" =>
        Refused "add a standby or wait until another one is streaming, or lower the minimum with \
             `hactl config set write_quorum_min=N`";
    "member.removed" => Refused "allow it to rejoin with `hactl member add NAME`";
    "failsafe.last-peer" => Refused "add another member, or run `hactl config set failsafe=false` if none will remain; apply \
         that with `hactl switchover` or by restarting the primary, then remove the member";
    "failsafe.peer-sealed" | "member.follows" | "member.new" | "member.node" |
    "member.nothing-to-permit" | "member.unique" | "member.primary-may-lead" |
    "member.settled-before-tags" | "member.last-may-lead" => Refused "";
    "member.reports" =>
        Refused "run `systemctl status quorate` on that member's node and check that it can reach \
             the controllers";
    "member.version" => Refused "upgrade Quorate on that member's node to the version of the other nodes, then run \
         `systemctl restart quorate` there";
    "member.problem" =>
        Refused "hanode retries automatically; if the error persists, check `hactl logs MEMBER`";
    // Operations
    "operation.one-at-a-time" => Refused "wait for the running operation to finish; `hactl operation list` shows it";
    "operation.one-a-member" =>
        Refused "wait for the operation to finish, or cancel it with `hactl operation cancel`";
    "operation.standby-only" => Refused "run `hactl switchover` first; to restart a primary without a switchover, run `hactl \
         restart MEMBER --in-place`";
    "operation.standby-cluster" =>
        Refused "run it in the primary cluster; here, use `hactl restart MEMBER` or `hactl cluster promote`";
    "operation.version" => Refused "upgrade all nodes to the latest version first";
    "operation.revocable" =>
        Refused "wait for it to finish or time out; `hactl operation show` shows its deadline";
    "operation.failed" => Refused "fix the reported error and start the operation again";
    "operation.scheduled" | "operation.under-way" => Refused "";
    "restart.pending" => Refused "to restart all members anyway, run `hactl restart --rolling` without --pending";
    "restart.reverted-source" => Refused "save the rows that only this member has, then run `hactl reinit MEMBER`";
    "restart.running" => Refused "hanode starts it automatically; `hactl explain` shows what prevents that";
    "reinitialise.standby-cluster" => Refused "to restore the newest backup, run `hanode stop` on its node, move its data \
         directory away, and start hanode";
    "reinitialise.write-quorum" => Refused "wait until another standby is streaming; `hactl status` shows their state";
    "failover.primary-gone" => Refused "use `hactl switchover`; if that cannot stop the primary, run `hanode stop` on its node, \
         and a standby is promoted without data loss";
    // Switchovers
    "switchover" =>
        Refused "no action is needed; if the primary does not stop in time, the switchover fails and \
             it remains primary";
    "switchover.primary" =>
        Refused "run `hactl explain` to see why there is no primary, or start a manual failover with \
             `hactl failover`";
    "switchover.read-quorum" => Refused "";
    "switchover.target" => Refused "run `hactl status` to see the state of each standby";
    "switchover.target-is-standby" => Refused "name a standby, or omit the name to select the best candidate";
    "member.nofailover" | "switchover.target-tag" =>
        Refused "choose another standby, or remove the nofailover tag from this one";
    "switchover.target-reports" =>
        Refused "run `systemctl status quorate` on its node and check that it can reach the Raft \
             leader";
    "switchover.target-lag" | "switchover.target-proven" | "switchover.target-streams" =>
        Refused "wait until `hactl status` shows that it is streaming and has caught up, or choose \
             another standby";
    "operation.replay-lag" => Refused "wait until `hactl status` shows no replay lag, or cancel the query that \
         blocks replay on that standby";
    "switchover.target-slots" => Refused "wait 30 s for the replication slot to be synchronized, drop the slot if it is unused, \
         or discard it with --accept-slot-loss";
    "switchover.target-room" => Refused "free disk space on its node, or choose another standby";
    "switchover.target-ready" =>
        Refused "fix the error (`hactl doctor` has a hint), or name another standby";
"switchover.target-sessions" => Refused "fix the cause of its alarm, or name another standby";
    "switchover.target-version" =>
        Refused "upgrade its node to the newer version, or choose another standby";
    "switchover.last-commits" =>
        Refused "no action is needed; after 30 s the switchover continues without those commits";
    "switchover.target-sealed" =>
        Refused "no action is needed; if the target does not respond in time, the best remaining \
             standby is promoted";
    // Failovers and synchronous replication
    "takeover.read-quorum" | "recovery.all-sealed" => Refused "start the missing members or wait for them: they may have acknowledged commits that no \
         other member has";
    "takeover.candidate" => Refused "start a member that can be promoted, or remove the nofailover and delay_ms tags from a \
         running standby";
    "takeover.max-lag" => Refused "start the old primary or a standby that has more WAL; to promote without the missing \
         WAL, run `hactl failover --accept-data-loss`";
    "takeover.best-candidate" | "takeover.evidence" =>
        Refused "wait a few seconds; if this persists, save the output of `hactl report` and report \
             a bug";
    "takeover.catch-up" => Refused "";
    "takeover.postponed" =>
        Refused "check the CPU load and the network of the Raft leader; the failover starts within \
             30 s";
    "takeover.lease-lost" =>
        Refused "check that the primary's host is up and reachable, and run `systemctl status \
             quorate` there";
    "takeover.unreachable" =>
        Refused "check firewalls, routes and the MTU on the way to the primary's PostgreSQL port";
    "takeover.crash-bound" => Refused "find the cause of the crashes with `hactl logs --only postgres`; if that member cannot \
         be restarted, run `hactl failover` to promote another";
    "promotion" | "takeover.expiry" | "takeover.grant" | "takeover.likely-quorum" |
    "takeover.proven-stop" | "takeover.room" | "takeover.silenced" | "sync.floor" | "sync.joint-change" => Refused "";
    "sync.write-quorum" => Refused "fix the standbys that are not streaming (`hactl doctor` shows why), or let commits \
         continue without them: `hactl config set write_quorum_min=N`";
    // Zones
    "zone.exists" => Invalid "set preferred_zone to a zone that `hactl status` shows, or remove it with `hactl config \
         set --unset preferred_zone`";
    "zone.every-member" => Refused "set zone at the top of hanode.toml on that member's node and restart hanode there, or use \
         cross_zone_commit = \"auto\"";
    "zone.write-quorum" => Refused "add members in other zones or use a lower write_quorum and write_quorum_min; to let \
         standbys in the primary's zone acknowledge commits, run `hactl config set \
         cross_zone_commit=off`";
    "zone.standby-outside" => Refused "start a standby in another zone; to continue without one, run `hactl config set \
         cross_zone_commit=off`, after which the loss of this zone can lose commits";
    "zone.version" => Refused "start all controllers and members, and install this version on every node";
    // Cluster configuration
    "spec.tls-reported" => Refused "wait until `hactl status` shows these members as running";
    "spec.valid" => Invalid "";
    "spec.catalogue" => Unavailable "start a member and try again in a moment, or skip the check with --no-validate";
    "spec.current" =>
        Stale "review the concurrent change with `hactl config history`, then make your change \
             again";
    "spec.revision" => Missing "run `hactl config history` to list the available revisions";
    "spec.fixed" => Refused "keep the current value, which `hactl config show` prints";
    "spec.refused" => Refused "";
    // Nodes of the control plane
    "node.exists" => Missing "run `hactl node list` to list the nodes";
    "node.answers" => Unavailable "run `systemctl status quorate` on that node, and check the network and firewalls \
         between the nodes";
    "node.version" => Refused "upgrade that node to the version of the other nodes";
    "node.one-change" => Refused "wait until `hactl node list` shows that the change is complete; if a new node will \
         never join, run `hactl node remove NAME`";
    "node.no-members" =>
        Refused "remove its members first with `hactl member remove NAME`, or use --force if the \
             node is permanently lost";
    "node.move-stopped" => Refused "run `systemctl stop quorate-members quorate` on the machine at the old address";
    "node.force-dead-only" => Refused "remove its members and omit --force, or shut the node down permanently first";
    "node.majority" =>
        Refused "start the unreachable controllers, or remove those that are permanently lost with \
             `hactl node remove NAME`";
    "node.leaving" => Refused "run `hactl node list` to see the state of each node";
    "node.removal-not-begun" =>
        Refused "wait for the removal to finish, then add the host again with `hactl node add`";
    "node.all-answer" => Refused "start the unreachable controllers, or remove those that are permanently lost with \
         `hactl node remove NAME`";
    "node.one-secret" => Refused "write the new secret to secret_file on the nodes that `hactl access` lists";
    "node.invited" => Unproven "create a new join file with `hactl node add`";
    "node.invitation-unused" => Unproven "if someone else used the join file, rotate the shared secret (see docs/security.md); \
         then create a new join file with `hactl node add`";
    "drain.last-candidate" => Refused "run `hactl node undrain NAME` for another node of the cluster first, or add \
         a standby";
    "drain.last-controller" => Refused "run `hactl node undrain NAME` for another controller first, or start or add one";
    "drain.target" => Refused "make a standby on another node eligible; `hactl switchover --dry-run --to MEMBER` \
         lists what it lacks";
    "switchover.target-drained" => Refused "choose another standby, or run `hactl node undrain NAME` first";
    "node.not-last" => Refused "a control plane needs at least one controller; add another first with `hactl node add`";
    "node.address-free" | "node.bound" | "node.id-unused" | "node.name-free" => Refused "";
    // Recovery of a control plane
    "recovery.all-controllers" => Refused "if that host is running, stop hanode there, run `hactl retire --data-dir DIR --for \
         NODE` (NODE is this node), and pass the receipt with --receipt; if it is permanently \
         lost, pass --lost NAME";
    "recovery.removed" => Refused "run `hactl recover` on one of those controllers";
    "recovery.longest-log" => Refused "run `hactl retire --for NODE` here and `hactl recover` there. Compare the Raft logs \
         with `hactl retire --dry-run` first: after retiring a store, you can recover from it \
         only by declaring the other controller lost";
    "recovery.id" =>
        Refused "pass an ID that no node has ever used with --id, and set the same ID in this node's \
             hanode.toml";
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
