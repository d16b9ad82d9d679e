//! Periodic maintenance: replication slots of other members, and disk space.

use std::time::Duration;

use quorate_agent::driver::{CopySpace, Error, Survey, Upkeep, UpkeepDuty};
use quorate_agent::steps::Server as _;
use quorate_agent::steps::slots::{self, Slots, Watch};
use quorate_domain::alarm::NoticeCode;
use quorate_types::space::{Disks, Space};
use quorate_types::{Lsn, MemberName};
use quorate_world::pg::{Refused, Server};

use super::SimDatabase;
use super::server::Session;

/// Capacity of a simulated disk.
const TOTAL_BYTES: u64 = 100 << 30;
const FREE_BYTES: u64 = 60 << 30;

/// Adapter that exposes the server's slots to production's slot rules.
struct Kept<'a>(&'a SimDatabase);

impl Slots for Kept<'_> {
    type Error = Error;

    fn is_in_use(error: &Error) -> bool {
        matches!(error, Error::Failed(why) if *why == Refused::InUse.to_string())
    }

    fn watch<T>(&self, look: impl FnOnce(&mut Watch) -> T) -> T {
        look(&mut self.0.memory().slots)
    }

    fn note(&self, code: NoticeCode, text: String) {
        self.0.note(code, text);
    }

    async fn make(&mut self, name: &str) -> Result<bool, Error> {
        self.0.make_slot(name).await
    }

    async fn remake(&mut self, name: &str) -> Result<(), Error> {
        self.remove(name).await?;
        self.make(name).await.map(drop)
    }

    async fn remove(&mut self, name: &str) -> Result<bool, Error> {
        let dropped = |server: &mut Server, _| match server.drop_slot(name) {
            Err(Refused::Missing) => Ok(false),
            dropped => dropped.map(|()| true),
        };
        self.0.machine.sql(dropped).await
    }

    async fn advance(&mut self, name: &str, to: Lsn) -> Result<(), Error> {
        self.0.machine.sql(|server, _| server.advance_slot(name, to)).await.map(drop)
    }

    async fn release(&mut self, name: &str) -> Result<(), Error> {
        self.0.machine.sql(|server, _| server.release_slot(name)).await
    }
}

impl SimDatabase {
    pub(super) async fn maintain(&self, duty: &UpkeepDuty) -> Result<Upkeep, Error> {
        self.running()?;
        let status = self.machine.status().await?;
        let replay = status.in_recovery.then_some(status.replay);
        let mut upkeep = Upkeep::default();
        let shown = Session(&self.machine).primary_status().await?.slots;
        let now = self.machine.awake_for();
        slots::keep(&mut Kept(self), &shown, replay, duty, now, &mut upkeep.problems).await;
        let settled = {
            let now = self.machine.awake_for();
            let memory = self.memory();
            let long = memory.following.as_ref().is_none_or(|f| !f.is_eager(now));
            // With the short retry interval, a standby whose primary is gone would flood its server
            // log.
            if status.streaming.is_some() || long { memory.settled.clone() } else { None }
        };
        if let Some(settings) = settled {
            self.reconfigure(&settings).await?;
            self.memory().settled = None;
        }
        upkeep.notices = std::mem::take(&mut self.memory().notices);
        Ok(upkeep)
    }

    pub(super) async fn advance_slots(&self, members: &[(MemberName, Lsn)]) -> Result<(), Error> {
        self.running()?;
        let shown = Session(&self.machine).primary_status().await?.slots;
        for (member, at) in members {
            let name = member.slot_name();
            if let Some(to) = shown.get(&name).and_then(|s| slots::target(s, Some(*at), Some(at))) {
                Kept(self).advance(&name, to).await?;
            }
        }
        Ok(())
    }

    // ---- disk space ----

    fn free_bytes(&self) -> u64 {
        if self.machine.lock().host.server.env().disk.full { 0 } else { FREE_BYTES }
    }

    pub(super) async fn survey(&self) -> Result<Survey, Error> {
        self.machine.lag((200, 3_000)).await;
        // A hung file system does not respond.
        let answers = |server: &Server, _| (!server.env().disk.hung).then_some(());
        self.machine.until(Duration::from_secs(60), answers).await;
        let data = Space { free_bytes: self.free_bytes(), total_bytes: TOTAL_BYTES, inodes: None };
        let aside = self.machine.lock().files.aside.clone();
        let (data_path, wal_path) = ("/data/pg".to_owned(), "/data/pg/pg_wal".to_owned());
        let disks = Disks { data: Some(data), wal: None };
        Ok(Survey { disks, data_path, wal_path, aside, ..Survey::default() })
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
