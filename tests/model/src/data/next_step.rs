//! Chooses a member's next step by converting its model state to production types and calling
//! `reconcile`.

use quorate_domain::member::desired::{DesiredState, StandbyDuty};
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::{Action, LocalState, ProcessState, reconcile};
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::observation::{ConfirmedSync, DataDirState};
use quorate_types::BootTime;

use super::state::{DataCondition, Id, ModelMember, ModelProcess};
use super::tables::{InternTables, SYSTEM, cluster_name, epoch, epoch_to_u8, guard_id};
use super::wal::ModelWal;

/// Next step of a member, as chosen by production's `reconcile`.
#[derive(Debug, Clone, PartialEq)]
pub enum MemberStep {
    Nothing,
    /// End the epoch.
    End,
    /// Record that the member will never run this epoch.
    Disown(u8),
    /// Start sealed, with this promise.
    StartSealed(u8),
    /// Seal with this promise.
    Seal(u8),
    /// Accept the grant of this epoch.
    Accept(u8),
    /// Promote to this epoch with this synchronous configuration.
    Promote(u8, Id),
    /// Apply the newest configuration of the list, and confirm the list with a barrier.
    Confirm(Id, Id),
    /// Open for writes, with this configuration.
    Open(Id),
    /// Shut down cleanly for a switchover to this member.
    HandOver(u8),
    /// Follow the primary: epoch and source member.
    Follow(u8, u8),
    /// Start as a standby: epoch and source member.
    StartFollowing(u8, u8),
    /// Rewind: epoch and source member.
    Rewind(u8, u8),
    /// Clone: epoch and source member.
    Clone(u8, u8),
    /// No action, but a copy may be proven to have caught up.
    ProveCopy,
}

impl InternTables {
    /// Returns the member's next step, with caching.
    pub fn step(&mut self, i: usize, member: &ModelMember) -> MemberStep {
        let mut key = *member;
        (key.evidence, key.config, key.senders, key.followed) = (0, 0, Default::default(), 0);
        if !matches!(key.process, ModelProcess::Sealed { .. }) {
            key.wal = ModelWal::default();
        }
        if let Some(cached) = self.steps.get(&(i, key)) {
            return cached.clone();
        }
        let local = self.local(i, &key);
        let view = self.views[usize::from(member.view)].clone();
        let action = reconcile(&self.names[i], &view, &local, BootTime::from_nanos(0));
        let step = self.step_for_action(action, &view, &key);
        self.steps.insert((i, key), step.clone());
        step
    }

    fn local(&self, i: usize, member: &ModelMember) -> LocalState {
        let mut record = MemberRecord::new(cluster_name(), self.names[i].clone());
        record.promised = epoch(member.promised);
        record.held = epoch(member.held);
        record.ended = epoch(member.ended);
        record.data = match member.mark {
            DataCondition::Intact => DataMark::Intact,
            DataCondition::Replacing => DataMark::Replacing,
            DataCondition::Copied(source) => {
                DataMark::Copied { source: epoch(source), until: None }
            }
        };
        let (mut lease, mut process) = (None, ProcessState::Down);
        match member.process {
            ModelProcess::Down => {}
            ModelProcess::Sealed { promise } => {
                let (wal, guard) = (member.wal, member.guard);
                let at = self.sealed(i, guard, member.promised, member.held, wal.epoch(), wal);
                process = ProcessState::Sealed { promise: epoch(promise), position: Some(at) };
            }
            ModelProcess::Following { epoch: e, source } => {
                let address = self.names[usize::from(source)].to_string();
                process = ProcessState::Following { epoch: epoch(e), address };
            }
            ModelProcess::Primary { epoch: e, leased, promoted, open, confirmed } => {
                let far = BootTime::from_nanos(u64::MAX);
                lease = leased.then_some(HolderLease {
                    epoch: epoch(e),
                    stop_at: far,
                    kill_at: far,
                    renewed_at: None,
                });
                let list = &self.lists[usize::from(confirmed)];
                let confirmed = (confirmed != 0)
                    .then(|| ConfirmedSync { syncs: list.clone(), postmaster_start_us: 0 });
                process = ProcessState::Primary {
                    epoch: epoch(e),
                    promoted,
                    confirmed,
                    writes_open: open,
                };
            }
        }
        let data = if member.present {
            DataDirState::Present { system_id: SYSTEM }
        } else {
            DataDirState::Empty
        };
        LocalState {
            guard: (member.guard != 0).then(|| guard_id(i, member.guard)),
            process,
            lease,
            consistent: true,
            ..LocalState::new(record, data)
        }
    }

    fn step_for_action(
        &mut self,
        action: Action,
        view: &DesiredState,
        member: &ModelMember,
    ) -> MemberStep {
        let duty = |d: &StandbyDuty, tables: &Self| {
            (epoch_to_u8(d.epoch), tables.member(&d.primary) as u8)
        };
        match action {
            Action::Nothing { .. } => match (view, member.process, member.mark) {
                (
                    DesiredState::Follow(_),
                    ModelProcess::Following { .. },
                    DataCondition::Copied(_),
                ) => MemberStep::ProveCopy,
                _ => MemberStep::Nothing,
            },
            // The model has no operator commands that restart, remove or adopt a member.
            Action::Initialise
            | Action::ProveEnd
            | Action::Restart
            | Action::Retire
            | Action::Adopt { .. } => MemberStep::Nothing,
            Action::EndEpoch { .. } => MemberStep::End,
            Action::Disown { epoch } => MemberStep::Disown(epoch_to_u8(epoch)),
            Action::StartSealed { promise } => MemberStep::StartSealed(epoch_to_u8(promise)),
            Action::Seal { promise } => MemberStep::Seal(epoch_to_u8(promise)),
            Action::Accept { epoch } => MemberStep::Accept(epoch_to_u8(epoch)),
            Action::Promote { epoch, sync } => {
                MemberStep::Promote(epoch_to_u8(epoch), self.config_id(&sync))
            }
            Action::ConfirmSync { syncs } => match syncs.last() {
                Some(newest) => MemberStep::Confirm(self.config_id(newest), self.list_id(&syncs)),
                None => MemberStep::Nothing,
            },
            Action::OpenWrites { sync, .. } => MemberStep::Open(self.config_id(&sync)),
            Action::HandOver { target, .. } => MemberStep::HandOver(self.member(&target) as u8),
            Action::Follow(d) => {
                let (epoch, source) = duty(&d, self);
                MemberStep::Follow(epoch, source)
            }
            Action::StartFollowing(d) => {
                let (epoch, source) = duty(&d, self);
                MemberStep::StartFollowing(epoch, source)
            }
            Action::Rewind(d) => {
                let (epoch, source) = duty(&d, self);
                MemberStep::Rewind(epoch, source)
            }
            Action::Clone(d) => {
                let (epoch, source) = duty(&d, self);
                MemberStep::Clone(epoch, source)
            }
        }
    }
}
