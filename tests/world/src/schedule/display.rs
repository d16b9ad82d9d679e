//! Human-readable descriptions of faults, events and operator actions, for the report of a run.

use std::fmt;

use super::fault::FaultKind;
use super::fault_target::{DiskSelector, Links, NodeSelector, ProcessSelector, Traffic, WipeScope};
use super::operation::{OperatorAction, TriggerEvent};

impl fmt::Display for NodeSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeSelector::Node(n) => write!(f, "n{n}"),
            NodeSelector::Holder => f.write_str("the primary"),
            NodeSelector::Leader => f.write_str("the Raft leader"),
            NodeSelector::Standby(n) => write!(f, "standby {n}"),
            NodeSelector::Follower(n) => write!(f, "Raft follower {n}"),
        }
    }
}

struct NodeList<'a>(&'a [NodeSelector]);

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("any node");
        }
        for (i, node) in self.0.iter().enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            write!(f, "{comma}{node}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.traffic {
            Traffic::All => "all traffic",
            Traffic::Raft => "Raft messages",
            Traffic::Session => "agent sessions",
            Traffic::Replication => "replication",
        };
        write!(f, "{what} from {} to {}", NodeList(&self.from), NodeList(&self.to))
    }
}

impl fmt::Display for DiskSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskSelector::Raft => "the Raft disk",
            DiskSelector::Data => "the data disk",
            DiskSelector::Both => "the disk",
        })
    }
}

impl fmt::Display for ProcessSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProcessSelector::Daemon => "hanode",
            ProcessSelector::Guard => "the guard",
            ProcessSelector::Postmaster => "the postmaster",
            ProcessSelector::Postgres => "PostgreSQL",
            ProcessSelector::All => "every process",
        })
    }
}

impl fmt::Display for WipeScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WipeScope::Data => "the data directory",
            WipeScope::Member => "the data directory and the member record",
            WipeScope::Raft => "the Raft store",
            WipeScope::Machine => "the contents of all its disks",
        })
    }
}

impl fmt::Display for FaultKind {
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultKind::Loss { links, permille } => {
                write!(f, "{links}: {permille} of 1000 packets are lost")
            }
            FaultKind::Delay { links, add_ms, jitter_ms } => {
                write!(f, "{links}: delayed by {add_ms} to {} ms", add_ms + jitter_ms)
            }
            FaultKind::Duplicate { links, permille } => {
                write!(f, "{links}: {permille} of 1000 packets are duplicated")
            }
            FaultKind::Reorder { links, permille, by_ms } => {
                write!(f, "{links}: {permille} of 1000 packets are reordered by up to {by_ms} ms")
            }
            FaultKind::Cut { links } => write!(f, "{links}: cut"),
            FaultKind::Isolate { node, clients: false } => {
                write!(f, "{node} is isolated from all other nodes, but not from clients")
            }
            FaultKind::Isolate { node, clients: true } => {
                write!(f, "{node} is isolated from all other nodes and from clients")
            }
            FaultKind::Split { left, right } => {
                write!(f, "network partition between {} and {}", NodeList(left), NodeList(right))
            }
            FaultKind::Overload { percent } => {
                write!(f, "the Raft leader receives {percent}% of the calls that it can serve")
            }
            FaultKind::Ring => {
                f.write_str("ring partition: each node reaches only its two neighbors")
            }
            FaultKind::LoseZone { node, power } => {
                let how = if *power { "loses power" } else { "is cut off from the other zones" };
                write!(f, "the zone of {node} {how}")
            }
            FaultKind::CutClients { node } => write!(f, "clients cannot reach {node}"),
            FaultKind::CrashDaemon { node } => write!(f, "hanode of {node} is killed"),
            FaultKind::CrashMachine { node, torn } => {
                let torn = if *torn { ", and its last write is torn" } else { "" };
                write!(f, "the machine {node} loses power{torn}")
            }
            FaultKind::KillPostmaster { node, orphans_ms } => {
                write!(
                    f,
                    "the postmaster of {node} is killed; its backends survive for {orphans_ms} ms"
                )
            }
            FaultKind::CrashBackend { node } => write!(f, "a backend of {node} crashes"),
            FaultKind::KillGuard { node } => write!(f, "the guard of {node} is killed"),
            FaultKind::StopByHand { node } => write!(f, "PostgreSQL of {node} is stopped manually"),
            FaultKind::HangPostmaster { node } => {
                write!(f, "the postmaster of {node} hangs until it is killed")
            }
            FaultKind::Pause { node, processes } => write!(f, "{processes} of {node} is paused"),
            FaultKind::Suspend { node } => write!(f, "the machine {node} is suspended"),
            FaultKind::ClockRate { node, ppm } => {
                write!(f, "the clock of {node} runs {ppm} ppm too fast")
            }
            FaultKind::WallStep { node, by_ms } => {
                write!(f, "the wall clock of {node} steps by {by_ms} ms")
            }
            FaultKind::BootJump { node, by_ms } => {
                write!(f, "CLOCK_BOOTTIME of {node} jumps ahead by {by_ms} ms")
            }
            FaultKind::Freeze { node } => {
                write!(f, "the machine {node} is frozen, including its clocks")
            }
            FaultKind::SlowDisk { node, disk, sync_ms } => {
                write!(f, "{disk} of {node} takes {sync_ms} ms per fsync")
            }
            FaultKind::StuckDisk { node, disk } => write!(f, "{disk} of {node} hangs"),
            FaultKind::FailingDisk { node, disk } => {
                write!(f, "{disk} of {node} returns I/O errors")
            }
            FaultKind::FullDisk { node, disk } => write!(f, "{disk} of {node} is full"),
            FaultKind::LyingDisk { node, disk } => write!(f, "{disk} of {node} ignores fsync"),
            FaultKind::DamageWal { node, .. } => write!(f, "a WAL record of {node} is corrupted"),
            FaultKind::SnapshotStore { node } => {
                write!(f, "a snapshot of the Raft store of {node} is taken")
            }
            FaultKind::RevertStore { node } => write!(f, "the Raft store of {node} is reverted"),
            FaultKind::Snapshot { node } => write!(f, "a snapshot of {node} is taken"),
            FaultKind::Revert { node } => write!(f, "{node} is reverted to its snapshot"),
            FaultKind::CloneStandby { node, of } => {
                write!(f, "a clone of {of} streams from {node}")
            }
            FaultKind::WipeDisk { node, what } => write!(f, "{node} loses {what}"),
            FaultKind::StuckWalsender { node, to: None } => {
                write!(f, "all walsenders of {node} are stuck")
            }
            FaultKind::StuckWalsender { node, to: Some(to) } => {
                write!(f, "the walsender of {node} to {to} is stuck")
            }
            FaultKind::FailingReload { node, to } => {
                write!(f, "the walsender of {node} to {to} fails to reload")
            }
            FaultKind::FailingSettings { node } => {
                write!(f, "settings of {node} cannot be changed")
            }
            FaultKind::FailingPromotion { node, permanent } => {
                write!(
                    f,
                    "promotions of {node} fail{}",
                    if *permanent { " permanently" } else { "" }
                )
            }
            FaultKind::FailingUpgrade { node } => write!(f, "upgrade steps of {node} fail"),
            FaultKind::StuckReplay { node } => write!(f, "WAL replay on {node} is paused"),
            FaultKind::SlowReplay { node, kib_per_s } => {
                write!(f, "{node} replays {kib_per_s} KiB/s")
            }
            FaultKind::LongQuery { node } => write!(f, "a long query runs on {node}"),
            FaultKind::LockTable { node } => write!(f, "{node} locks the table"),
            FaultKind::LockCatalog { node } => write!(f, "{node} keeps a catalog locked"),
            FaultKind::BulkLoad { node, mib } => write!(f, "{node} writes {mib} MiB of WAL"),
            FaultKind::DropLargePackets { links, mtu } => {
                write!(f, "{links}: messages above {mtu} bytes are lost")
            }
        }
    }
}

impl fmt::Display for TriggerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TriggerEvent::Elected => "a Raft leader is elected",
            TriggerEvent::Closed => "an epoch is closed",
            TriggerEvent::Sealed => "a standby is sealed",
            TriggerEvent::Granted => "an epoch is granted",
            TriggerEvent::Promoted => "PostgreSQL has left recovery",
            TriggerEvent::Recorded => "a promotion is recorded",
            TriggerEvent::Active => "an epoch is open for writes",
            TriggerEvent::SyncChangeBegun => "a synchronous configuration change starts",
            TriggerEvent::SyncChangeEnded => "a synchronous configuration change completes",
            TriggerEvent::Streams => "a standby starts streaming",
            TriggerEvent::RewindBegun => "a rewind starts",
            TriggerEvent::RewindDone => "a rewind completes",
            TriggerEvent::CopyBegun => "a clone starts",
            TriggerEvent::CopyDone => "a clone completes",
            TriggerEvent::HandOver => "the primary starts to step down",
            TriggerEvent::Converting => "the conversion of the catalogs starts",
            TriggerEvent::Packaged => "the package of an upgrade is recorded",
            TriggerEvent::Linked => "a member has linked its files",
            TriggerEvent::Upgraded => "an upgrade is committed",
            TriggerEvent::Swapping => "an exchange of a data directory starts",
            TriggerEvent::Reverted => "an upgrade is reverted",
            TriggerEvent::Holding => "the cluster's promotion begins",
            TriggerEvent::SourceStopping => "the source's primary starts to stop",
            TriggerEvent::SourceStopped => "the source's primary is down",
            TriggerEvent::Fenced => "the source's demotion is confirmed",
            TriggerEvent::Released => "the source may be promoted",
        })
    }
}

impl fmt::Display for OperatorAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperatorAction::Switchover { target } => write!(f, "switchover to {target}"),
            OperatorAction::Failover { target, accept_data_loss } => {
                f.write_str("failover to ")?;
                match target {
                    Some(target) => write!(f, "{target}")?,
                    None => f.write_str("the best candidate")?,
                }
                f.write_str(if *accept_data_loss { ", accepting data loss" } else { "" })
            }
            OperatorAction::Restart { node } => write!(f, "restart {node}"),
            OperatorAction::Roll => f.write_str("rolling restart of all members"),
            OperatorAction::Reinitialise { node } => write!(f, "reinitialize {node}"),
            OperatorAction::Pause { length_ms } => {
                write!(f, "pause the cluster for {length_ms} ms")
            }
            OperatorAction::Leave { node, away_ms } => {
                write!(f, "remove {node} and let it rejoin {away_ms} ms later")
            }
            OperatorAction::Retag { node, tags } => {
                let tags = serde_json::to_string(tags).unwrap_or_default();
                write!(f, "set the tags of {node} to {tags}")
            }
            OperatorAction::Set(setting) => {
                write!(f, "change the cluster configuration: {setting:?}")
            }
            OperatorAction::Drain { node, length_ms } => {
                write!(f, "drain {node} for {length_ms} ms")
            }
            OperatorAction::Upgrade { keep_back, check_only } => {
                f.write_str(if *check_only { "check for an upgrade" } else { "upgrade" })?;
                keep_back.map_or(Ok(()), |node| write!(f, ", keeping back {node}"))
            }
            OperatorAction::Cancel => f.write_str("cancel the running operation"),
            OperatorAction::RevertUpgrade => f.write_str("revert the upgrade"),
            OperatorAction::FinishUpgrade => f.write_str("finish the upgrade"),
            OperatorAction::Promote { .. } => f.write_str("promote the cluster"),
            OperatorAction::Demote { .. } => f.write_str("demote the cluster"),
            OperatorAction::StopSource { fails_over: true, .. } => {
                f.write_str("replace the source's primary")
            }
            OperatorAction::StopSource { .. } => f.write_str("restart the source's primary"),
            OperatorAction::ShutDown { node } => write!(f, "shut down {node}"),
            OperatorAction::RestartDaemon { node } => write!(f, "restart hanode on {node}"),
            OperatorAction::TransferLeadership { to } => {
                write!(f, "transfer Raft leadership to {to}")
            }
            OperatorAction::AddController { node } => write!(f, "add n{node} as a controller"),
            OperatorAction::RemoveController { node } => {
                write!(f, "remove the controller of {node}")
            }
            OperatorAction::ReplaceController { node } => {
                write!(f, "replace the controller of {node}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::schedule::{Profile, generate};

    #[test]
    fn every_fault_has_a_description() {
        for seed in 0..500 {
            let plan = generate(seed, Profile::All);
            for fault in &plan.faults {
                let text = fault.what.to_string();
                assert!(text.len() > 5 && text.len() < 300, "{text}");
            }
            for operation in &plan.operations {
                assert!(operation.what.to_string().len() > 5);
            }
        }
    }
}
