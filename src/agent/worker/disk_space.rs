//! Disk space checks before a rewind or a base backup.

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::disk_space::{DiskSpace, SpaceLevel};

use super::{LONG_OP_TIMEOUT, Worker};
use crate::driver::{CopySpace, Database, Error};

const MIB: u64 = 1 << 20;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Checks that there is enough disk space for `pg_rewind`. A rewind that runs out of space
    /// leaves a directory that must be re-cloned.
    pub(super) fn check_space_for_rewind(&self) -> Result<(), Error> {
        let disks = self.shared.lock().disks;
        if disks.have_space_for_rewind() {
            return Ok(());
        }
        let critical = |space: &DiskSpace| space.level() == SpaceLevel::Critical;
        let text = match disks.data.is_some_and(|data| critical(&data)) {
            true => {
                "not enough disk space to run pg_rewind: the data disk is almost full; free disk \
                 space, and the rewind starts automatically"
                    .to_owned()
            }
            false => format!(
                "not enough disk space to run pg_rewind: the WAL disk is almost full, and the \
                 data disk cannot hold that WAL during the rewind; free space on the data disk, \
                 and the rewind starts automatically, or re-clone with `hactl reinit {}`, which \
                 needs less space if the database is small",
                self.shared.member.name
            ),
        };
        self.shared.raise_alarm(Alarm::new(AlarmCode::NoRoomForCopy, text.clone()));
        Err(Error::Failed(text))
    }

    /// Checks the space for a base backup, before the old data is modified.
    pub(super) async fn check_space_for_copy(&self, duty: &StandbyDuty) -> Result<(), Error> {
        let work = self.shared.database.space_for_copy(duty);
        // Not interruptible: every removal must be reported, and none may overlap with another
        // action.
        let CopySpace { needed_bytes, free_bytes, path, removed } =
            self.with_timeout("checking disk space for a re-clone", LONG_OP_TIMEOUT, work).await?;
        for path in removed {
            self.shared.notice(
                NoticeCode::AsideRemoved,
                format!(
                    "removed old data directory {path} to free disk space for a re-clone, as the \
                     retention options allow"
                ),
            );
        }
        if free_bytes >= needed_bytes {
            self.shared.set_alarms(&[AlarmCode::NoRoomForCopy], Vec::new());
            return Ok(());
        }
        let aside: u64 = self.shared.lock().aside.iter().map(|a| a.bytes).sum();
        let text = format!(
            "not enough disk space to clone {}: {} MiB needed next to {path}, {} MiB free; free \
             disk space, remove old data directories ({} MiB, see `hactl old-data`), or move the \
             current data directory away. Nothing was changed, and cloning starts automatically \
             when there is enough space",
            duty.primary,
            needed_bytes.div_ceil(MIB),
            free_bytes / MIB,
            aside / MIB,
        );
        self.shared.raise_alarm(Alarm::new(AlarmCode::NoRoomForCopy, text.clone()));
        Err(Error::Failed(text))
    }
}
