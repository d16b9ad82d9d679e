//! Periodic maintenance: replication slots of other members, and disk space.

use std::time::Duration;

use quorate_agent::driver::{CopySpace, DiskUsage, Error, MaintenanceInput, MaintenanceResult};
use quorate_agent::steps::Server as _;
use quorate_agent::steps::slots::{self, SlotOps, SlotState};
use quorate_domain::state::alarm::NoticeCode;
use quorate_types::disk_space::{DiskSpace, Disks};
use quorate_types::{Lsn, MemberName};
use quorate_world::pg::{Server, ServerError};

use super::SimDatabase;
use super::step_driver::SimSession;

/// Capacity of a simulated disk.
const TOTAL_BYTES: u64 = 100 << 30;
const FREE_BYTES: u64 = 60 << 30;

/// Adapter that exposes the server's slots to production's slot rules.
struct SlotAdapter<'a>(&'a SimDatabase);

impl SlotOps for SlotAdapter<'_> {
    type Error = Error;

    fn is_in_use(error: &Error) -> bool {
        matches!(error, Error::Failed(reason) if *reason == ServerError::InUse.to_string())
    }

    fn with_state<T>(&self, f: impl FnOnce(&mut SlotState) -> T) -> T {
        f(&mut self.0.memory().slots)
    }

    fn note(&self, code: NoticeCode, text: String) {
        self.0.add_notice(code, text);
    }

    async fn create(&mut self, name: &str) -> Result<bool, Error> {
        self.0.ensure_slot(name).await
    }

    async fn recreate(&mut self, name: &str) -> Result<(), Error> {
        self.remove(name).await?;
        self.create(name).await.map(drop)
    }

    async fn remove(&mut self, name: &str) -> Result<bool, Error> {
        let dropped = |server: &mut Server, _| match server.drop_slot(name) {
            Err(ServerError::Missing) => Ok(false),
            dropped => dropped.map(|()| true),
        };
        self.0.machine.sql(dropped).await
    }

    async fn advance(&mut self, name: &str, to: Lsn) -> Result<(), Error> {
        self.0.machine.sql(|server, _| server.advance_slot(name, to)).await.map(drop)
    }

    async fn release_xmin(&mut self, name: &str) -> Result<(), Error> {
        self.0.machine.sql(|server, _| server.clear_slot_xmin(name)).await
    }
}

impl SimDatabase {
    pub(super) async fn maintain(
        &self,
        duty: &MaintenanceInput,
    ) -> Result<MaintenanceResult, Error> {
        self.running()?;
        let status = self.machine.status().await?;
        let replay = status.in_recovery.then_some(status.replay);
        let mut upkeep = MaintenanceResult::default();
        let current_slots = SimSession(&self.machine).primary_status().await?.slots;
        let now = self.machine.monotonic_now();
        slots::maintain(
            &mut SlotAdapter(self),
            &current_slots,
            replay,
            duty,
            now,
            &mut upkeep.problems,
        )
        .await;
        let steady_settings = {
            let now = self.machine.monotonic_now();
            let memory = self.memory();
            let eager_phase_over = memory.following.as_ref().is_none_or(|f| !f.is_eager(now));
            // With the short retry interval, a standby whose primary is gone would flood its server
            // log.
            if status.streaming.is_some() || eager_phase_over {
                memory.connected_settings.clone()
            } else {
                None
            }
        };
        if let Some(settings) = steady_settings {
            self.reconfigure(&settings).await?;
            self.memory().connected_settings = None;
        }
        upkeep.notices = std::mem::take(&mut self.memory().notices);
        Ok(upkeep)
    }

    pub(super) async fn advance_slots(&self, members: &[(MemberName, Lsn)]) -> Result<(), Error> {
        self.running()?;
        let current_slots = SimSession(&self.machine).primary_status().await?.slots;
        for (member, at) in members {
            let name = member.slot_name();
            if let Some(to) =
                current_slots.get(&name).and_then(|s| slots::advance_target(s, Some(*at), Some(at)))
            {
                SlotAdapter(self).advance(&name, to).await?;
            }
        }
        Ok(())
    }

    // ---- disk space ----

    fn free_bytes(&self) -> u64 {
        if self.machine.lock().host.server.env().disk.full { 0 } else { FREE_BYTES }
    }

    pub(super) async fn disk_usage(&self) -> Result<DiskUsage, Error> {
        self.machine.lag((200, 3_000)).await;
        // A hung file system does not respond.
        let answers = |server: &Server, _| (!server.env().disk.hung).then_some(());
        self.machine.until(Duration::from_secs(60), answers).await;
        let data = DiskSpace {
            free_bytes: self.free_bytes(),
            total_bytes: TOTAL_BYTES,
            inodes: None,
            wal_segment_bytes: None,
        };
        let aside = self.machine.lock().files.aside.clone();
        let (data_path, wal_path) = ("/data/pg".to_owned(), "/data/pg/pg_wal".to_owned());
        let disks = Disks { data: Some(data), wal: None };
        Ok(DiskUsage { disks, data_path, wal_path, aside, ..DiskUsage::default() })
    }

    pub(super) async fn space_for_copy(&self) -> Result<CopySpace, Error> {
        self.machine.lag((500, 5_000)).await;
        Ok(CopySpace {
            needed_bytes: 1 << 30,
            free_bytes: self.free_bytes(),
            path: "/data".to_owned(),
            removed: Vec::new(),
        })
    }
}
