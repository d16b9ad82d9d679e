//! Inspects and initializes the data directory, and makes a standby follow its upstream.
//!
//! Also implements the individual queries to other members. `crate::agent::steps::source` evaluates
//! their results.

use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, Examined};
use quorate_agent::steps::following::Following;
use tracing::info;

use crate::conf::{Role, host_and_port};
use crate::error::{self, Result, timed_out};
use crate::{PgDatabase, awake, blocking, lock};
pub(super) use quorate_agent::steps::source::QUESTION;
use quorate_agent::steps::{Awake, source};
use quorate_domain::desired::{FollowDuty, Upstream};
use quorate_domain::observation::Data;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterSpec;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::basebackup::Source;
use quorate_postgres::controldata::{self, ClusterState, DataDirectory};
use quorate_postgres::remote::{Place, Remote, Standing};
use quorate_postgres::sql::Session;
use quorate_postgres::{files, history, initdb, volume, wal};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};

/// Timeout for a reload to reach the agent's session.
const RELOAD: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

impl PgDatabase {
    pub(super) async fn inspect(&self) -> Result<Data> {
        self.turning.ended().await?;
        self.settle().await?;
        let layout = &self.settings.layout;
        let found = controldata::inspect(&self.binaries, &self.user, &layout.pgdata)
            .await
            .map_err(error::control)?;
        let places = layout.clone();
        let (incomplete, aside) =
            blocking(move || Ok::<_, Error>((places.incomplete(), places.list_aside_names())))
                .await??;
        let incomplete = incomplete.map_err(error::place)?.is_some() || lock(&self.memory).turned;
        let aside = !aside.map_err(error::place)?.is_empty();
        if found == DataDirectory::Absent
            && !(incomplete || aside)
            && let Some((link, to)) = volume::dangling(&self.settings.named)
        {
            return Err(Error::Machine(format!(
                "{} is a link to {}, and nothing is there: mount its file system, or make the directory",
                link.display(),
                to.display()
            )));
        }
        Ok(match found {
            DataDirectory::Present(_) if incomplete => Data::Incomplete,
            DataDirectory::Present(control) => Data::Present { system_id: control.system_id },
            // A crash between the two renames of a replacement leaves the only data set aside. Such
            // a member must not count as empty.
            DataDirectory::Absent | DataDirectory::Empty if incomplete || aside => Data::Incomplete,
            DataDirectory::Absent | DataDirectory::Empty => Data::Empty,
            DataDirectory::Foreign { why } => {
                let place = layout.pgdata.display();
                return Err(Error::Machine(format!("{place} is not a data directory: {why}")));
            }
            DataDirectory::OtherVersion { found } => {
                return Err(Error::Machine(format!(
                    "{} was made by PostgreSQL {found}, but the programs are of version {}",
                    layout.pgdata.display(),
                    self.binaries.major()
                )));
            }
        })
    }

    pub(super) async fn initialise(&self, spec: &ClusterSpec) -> Result<SystemId> {
        self.refuse_running()?;
        self.prepare().await?;
        let begun = self.load_record().await?.is_some_and(|r| r.data == DataMark::Initialising);
        if let (true, Data::Present { system_id }) = (begun, self.inspect().await?) {
            // The rename is the last step of initialization, so this is our own finished directory.
            // Only the record was not written.
            return Ok(system_id);
        }
        let settings = &self.settings;
        // The initial settings determine the minimum values that its standbys must have.
        let role = Role::Sealed { promised: Epoch(0) };
        let files = self.files(role, self.standby_sync(), spec).await?;
        let control = initdb::create(
            &self.binaries,
            &self.user,
            &settings.layout,
            &settings.keyring.logins.now(),
            &initdb::Options::default(),
            &files.settings,
        )
        .await
        .map_err(error::initdb)?;
        info!(system_id = %control.system_id, "a data directory is made");
        Ok(control.system_id)
    }

    pub(super) fn refuse_running(&self) -> Result<()> {
        match self.client() {
            Some(_) => Err(Error::Failed("a process tree is there".to_owned())),
            None => Ok(()),
        }
    }

    pub(super) async fn follow(&self, duty: &FollowDuty, spec: &ClusterSpec) -> Result<()> {
        self.running()?;
        self.refuse_astray(duty).await?;
        lock(&self.memory).life.only_sealed = false;
        let eager = self.standby_role(duty, true).await?;
        let calm = eager.clone().calm();
        let files = self.files_in_force(eager, self.standby_sync(), spec).await?;
        let settled = self.files_in_force(calm, self.standby_sync(), spec).await?;
        let mut session = self.take_worker();
        self.reconfigure(&mut session, &files).await?;
        await_follow(&mut session, duty.epoch).await?;
        self.worker.put(session);
        let mut memory = lock(&self.memory);
        memory.life.following = Some(Following::new(duty.streams_from().1, awake()));
        memory.life.settled = Some(settled);
        Ok(())
    }

    /// Fails if the running server may have switched to a timeline outside the duty's lineage.
    async fn refuse_astray(&self, duty: &FollowDuty) -> Result<()> {
        let wal = self.settings.layout.wal_dir();
        let bytes = self.segment_bytes().await?;
        let lineage = duty.lineage.0.iter().map(|e| e.epoch.timeline()).collect();
        let found = blocking(move || history::astray(&wal, &lineage, bytes)).await?;
        let found = found.map_err(|e| Error::Failed(e.to_string()))?;
        if found.is_empty() {
            return Ok(());
        }
        let named: Vec<String> = found.iter().map(ToString::to_string).collect();
        Err(Error::Astray(format!("timeline {}", named.join(", "))))
    }

    pub(super) fn remote(&self, address: &str) -> Result<Remote> {
        let (host, port) = host_and_port(address)?;
        let login = self.settings.keyring.logins.now().rewind.clone();
        Ok(Remote { host, port, login, encrypted: self.encrypts_only() })
    }

    /// See [`quorate_agent::driver::Database::examine`].
    pub(super) async fn examine(&self) -> Result<Examined> {
        let pgdata = &self.settings.layout.pgdata;
        let control =
            controldata::read(&self.binaries, &self.user, pgdata).await.map_err(error::control)?;
        let label = pgdata.join("backup_label");
        let label = blocking(move || files::exists(&label)).await?.map_err(error::file)?;
        let led = matches!(
            control.state,
            ClusterState::ShutDown | ClusterState::ShuttingDown | ClusterState::InProduction
        );
        Ok(Examined {
            self_contained: !label && !control.backup_end_required,
            led: led.then(|| control.newest_timeline().epoch()),
        })
    }

    /// See [`quorate_agent::driver::Database::check_standby`].
    pub(super) async fn check_standby(
        &self,
        duty: &FollowDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> Result<()> {
        source::check_standby(self, duty, standby, spec).await
    }

    pub(super) async fn check_promise(&self, duty: &FollowDuty, standby: &Upstream) -> Result<Lsn> {
        source::check_promise(self, duty, standby).await
    }

    pub(super) async fn source(&self, address: &str, user: &str) -> Result<Source> {
        let (mut host, port) = host_and_port(address)?;
        let mut connection = quorate_postgres::conf::connection(self.encrypts_only());
        let known = self.addresses_of(&host).await;
        if !known.is_empty() {
            // Repeat the host name for each address, as in the walreceiver's connection string.
            host = vec![host.as_str(); known.len()].join(",");
            let known: Vec<String> = known.iter().map(ToString::to_string).collect();
            connection.insert("hostaddr".to_owned(), known.join(","));
        }
        let passfile = self.settings.passfile();
        Ok(Source { host, port, user: user.to_owned(), passfile, connection })
    }

    pub(super) async fn primary_position(&self, duty: &FollowDuty) -> Result<(Epoch, Lsn)> {
        source::primary_position(self, duty).await
    }

    pub(super) async fn await_primary(&self, duty: &FollowDuty, checkpoint: bool) -> Result<Place> {
        source::await_primary::<BootRuntime>(self, duty, checkpoint).await
    }

    pub(super) async fn check_foreign(&self, found: SystemId) -> Result<()> {
        source::check_foreign(self, found).await
    }
}

impl source::Asker for PgDatabase {
    type Remote = Remote;

    fn now(&self) -> Awake {
        awake()
    }

    fn remote(&self, address: &str) -> Result<Remote> {
        self.remote(address)
    }

    async fn place(&self, remote: &Remote, deadline: Duration) -> Result<Place> {
        self.heard(remote, remote.place(deadline).await).await
    }

    async fn standing(&self, remote: &Remote, deadline: Duration) -> Result<Standing> {
        self.heard(remote, remote.standing(deadline).await).await
    }

    async fn has_wal(&self, remote: &Remote, lsn: Lsn, deadline: Duration) -> Result<bool> {
        remote.has_wal(lsn, self.segment_bytes().await?, deadline).await.map_err(error::sql)
    }

    async fn system_id(&self) -> Result<Option<SystemId>> {
        Ok(self.load_record().await?.and_then(|record| record.system_id))
    }

    async fn segment_bytes(&self) -> Result<u64> {
        self.segment_bytes().await
    }

    async fn newest_timeline_at(&self, lsn: Lsn) -> Result<Option<Timeline>> {
        let (dir, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        Ok(blocking(move || wal::newest_timeline_at(&dir, lsn, bytes)).await?.ok())
    }

    fn following<T>(&self, look: impl FnOnce(&mut Following) -> T) -> Option<T> {
        lock(&self.memory).life.following.as_mut().map(look)
    }
}

/// Waits until the session shows the settings of a standby of `epoch`. The same postmaster signal
/// notifies the startup process.
async fn await_follow(session: &mut Session, epoch: Epoch) -> Result<()> {
    let sql = "SELECT current_setting('quorate.role', true) AS role, \
               current_setting('quorate.epoch', true) AS epoch";
    let begun = Instant::now();
    loop {
        let row = session.row(sql).await.map_err(error::sql)?;
        let text = |column| row.optional(column).map_err(error::sql);
        if text("role")? == Some("standby") && text("epoch")? == Some(&epoch.to_string()) {
            return Ok(());
        }
        if begun.elapsed() >= RELOAD {
            return Err(timed_out("the reload of the settings", RELOAD));
        }
        tokio::time::sleep(POLL).await;
    }
}
