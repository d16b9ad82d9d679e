//! Human-readable descriptions of faults, events and operator actions, for the report of a run.

use std::fmt;

use super::fault::FaultKind;
use super::fault_target::{DiskSelector, Links, NodeSelector, ProcessSelector, Traffic, WipeScope};
use super::operation::{OperatorAction, TriggerEvent};

impl fmt::Display for NodeSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeSelector::Node(n) => write!(f, "n{n}"),
            NodeSelector::Holder => f.write_str("the holder"),
            NodeSelector::Leader => f.write_str("the leader"),
            NodeSelector::Standby(n) => write!(f, "standby {n}"),
            NodeSelector::Follower(n) => write!(f, "follower {n}"),
        }
    }
}

struct NodeList<'a>(&'a [NodeSelector]);

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("anybody");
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
            Traffic::All => "everything",
            Traffic::Raft => "Raft's messages",
            Traffic::Session => "the agents' sessions",
            Traffic::Replication => "replication",
        };
        write!(f, "{what} from {} to {}", NodeList(&self.from), NodeList(&self.to))
    }
}

impl fmt::Display for DiskSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskSelector::Raft => "the disk of the Raft store",
            DiskSelector::Data => "the disk of PostgreSQL",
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
            WipeScope::Member => "the data directory and the member's record",
            WipeScope::Raft => "the Raft store",
            WipeScope::Machine => "all that its disks held",
        })
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultKind::Loss { links, permille } => {
                write!(f, "{links}: {permille} of 1000 are lost")
            }
            FaultKind::Delay { links, add_ms, jitter_ms } => {
                write!(f, "{links}: late by {add_ms} to {} ms", add_ms + jitter_ms)
            }
            FaultKind::Duplicate { links, permille } => {
                write!(f, "{links}: {permille} of 1000 arrive twice")
            }
            FaultKind::Reorder { links, permille, by_ms } => {
                write!(f, "{links}: {permille} of 1000 are held back for up to {by_ms} ms")
            }
            FaultKind::Cut { links } => write!(f, "{links}: cut"),
            FaultKind::Isolate { node, clients: false } => {
                write!(f, "{node} is cut off from all other nodes; clients reach it")
            }
            FaultKind::Isolate { node, clients: true } => write!(f, "{node} is cut off from all"),
            FaultKind::Split { left, right } => {
                write!(f, "{} and {} do not hear each other", NodeList(left), NodeList(right))
            }
            FaultKind::Ring => f.write_str("every node hears its two neighbours alone"),
            FaultKind::CutClients { node } => write!(f, "clients do not reach {node}"),
            FaultKind::CrashDaemon { node } => write!(f, "hanode of {node} is killed"),
            FaultKind::CrashMachine { node, torn } => {
                let torn = if *torn { ", and its last write is torn" } else { "" };
                write!(f, "the machine {node} loses power{torn}")
            }
            FaultKind::KillPostmaster { node, orphans_ms } => {
                write!(
                    f,
                    "the postmaster of {node} is killed; its backends go on for {orphans_ms} ms"
                )
            }
            FaultKind::CrashBackend { node } => write!(f, "a backend of {node} crashes"),
            FaultKind::KillGuard { node } => write!(f, "the guard of {node} is killed"),
            FaultKind::StopByHand { node } => write!(f, "PostgreSQL of {node} is stopped by hand"),
            FaultKind::HangPostmaster { node } => {
                write!(f, "the postmaster of {node} stands still until it is killed")
            }
            FaultKind::Pause { node, processes } => write!(f, "{processes} of {node} stands still"),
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
                write!(f, "the machine {node} stands still with its clocks")
            }
            FaultKind::SlowDisk { node, disk, sync_ms } => {
                write!(f, "{disk} of {node} takes {sync_ms} ms for a sync")
            }
            FaultKind::StuckDisk { node, disk } => write!(f, "{disk} of {node} does nothing"),
            FaultKind::FailingDisk { node, disk } => write!(f, "{disk} of {node} fails"),
            FaultKind::FullDisk { node, disk } => write!(f, "{disk} of {node} is full"),
            FaultKind::LyingDisk { node, disk } => write!(f, "{disk} of {node} lies about syncs"),
            FaultKind::DamageWal { node, .. } => write!(f, "a WAL record of {node} is damaged"),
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
            FaultKind::FailingSettings { node } => {
                write!(f, "settings of {node} cannot be changed")
            }
            FaultKind::FailingPromotion { node, permanent } => {
                write!(f, "promotions of {node} fail{}", if *permanent { " for good" } else { "" })
            }
            FaultKind::StuckReplay { node } => write!(f, "a session on {node} holds up replay"),
        }
    }
}

impl fmt::Display for TriggerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TriggerEvent::Elected => "a controller begins to lead",
            TriggerEvent::Closed => "an epoch is closed",
            TriggerEvent::Sealed => "a standby is sealed",
            TriggerEvent::Granted => "an epoch is granted",
            TriggerEvent::Promoted => "PostgreSQL has left recovery",
            TriggerEvent::Recorded => "a promotion is recorded",
            TriggerEvent::Active => "an epoch is open for writes",
            TriggerEvent::SyncChangeBegun => "a synchronous configuration is put beside another",
            TriggerEvent::SyncChangeEnded => "an older synchronous configuration ends",
            TriggerEvent::Streams => "a standby begins to stream",
            TriggerEvent::RewindBegun => "a rewind begins",
            TriggerEvent::RewindDone => "a rewind is done",
            TriggerEvent::CopyBegun => "a copy begins",
            TriggerEvent::CopyDone => "a copy is done",
            TriggerEvent::HandOver => "the primary begins to hand over",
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
                    None => f.write_str("the best")?,
                }
                f.write_str(if *accept_data_loss { ", whatever is lost" } else { "" })
            }
            OperatorAction::Restart { node } => write!(f, "{node} is to be restarted"),
            OperatorAction::Roll => {
                f.write_str("all members are to be restarted, one after the other")
            }
            OperatorAction::Reinitialise { node } => write!(f, "{node} is to be copied anew"),
            OperatorAction::Pause { length_ms } => {
                write!(f, "the cluster is paused for {length_ms} ms")
            }
            OperatorAction::Leave { node, away_ms } => {
                write!(f, "{node} is removed, and may come back {away_ms} ms later")
            }
            OperatorAction::Retag { node, tags } => {
                let tags = serde_json::to_string(tags).unwrap_or_default();
                write!(f, "{node} gets the tags {tags}")
            }
            OperatorAction::Set(setting) => write!(f, "the specification is changed: {setting:?}"),
            OperatorAction::RestartDaemon { node } => write!(f, "hanode of {node} is started anew"),
            OperatorAction::TransferLeadership { to } => {
                write!(f, "{to} is to lead the control plane")
            }
            OperatorAction::AddController { node } => write!(f, "n{node} becomes a controller"),
            OperatorAction::RemoveController { node } => {
                write!(f, "{node} is a controller no more")
            }
            OperatorAction::ReplaceController { node } => {
                write!(f, "the controller of {node} is replaced by a new one")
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
