//! Selects the operator's settings for PostgreSQL's files from the cluster configuration.
//!
//! Validates settings with PostgreSQL before use, and stores the last known-good ones in a file.
//! The settings validator decides what follows from the results.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_agent::driver::Error;
use quorate_domain::state::ClusterSpec;
use quorate_postgres::{conf, dry_start, files, hba, start};
use tracing::warn;

use crate::conf::{Files, WAL_SENDERS_MAX, parse_operator};
use crate::error::{self, Result};
use crate::settings_trial::{Kept, ServerSettings, Verdict};
use crate::{PgDatabase, blocking, lock};

/// Validation timeouts. A maintenance round has less than twice the first. At startup the timeout
/// is shorter, so that the wait does not cause a failover.
const JUDGE: Duration = Duration::from_secs(5);
const JUDGE_AT_START: Duration = Duration::from_secs(2);

impl PgDatabase {
    fn good_file(&self) -> PathBuf {
        self.settings.state_dir.join("settings.json")
    }

    /// Returns the operator's settings to write: those of `spec` if PostgreSQL accepts them,
    /// otherwise the last known-good ones. An incomplete validation is not an approval, so the
    /// files then stay unchanged.
    pub(super) async fn server_settings(&self, spec: &ClusterSpec) -> Result<ServerSettings> {
        let wanted = ServerSettings::of(spec);
        self.load_kept().await?;
        let due = {
            let trial = &lock(&self.memory).trial;
            trial.verdict(&wanted).is_none() || trial.is_stale(&wanted, Instant::now())
        };
        self.judged(wanted, due, JUDGE).await
    }

    /// Returns the operator's settings for a start, which neither fails nor waits long for
    /// validation. Rejected settings are not validated again.
    pub(super) async fn server_settings_at_start(
        &self,
        spec: &ClusterSpec,
    ) -> Result<ServerSettings> {
        let wanted = ServerSettings::of(spec);
        self.load_kept().await?;
        let due = lock(&self.memory).trial.verdict(&wanted).is_none();
        self.judged(wanted, due, JUDGE_AT_START).await
    }

    async fn judged(
        &self,
        wanted: ServerSettings,
        due: bool,
        limit: Duration,
    ) -> Result<ServerSettings> {
        let judged = match due {
            true => match tokio::time::timeout(limit, self.judge(&wanted)).await {
                Ok(judged) => judged.map_err(|e| e.to_string()),
                Err(_) => Err(format!("it took longer than {limit:?}")),
            },
            false => Ok(()),
        };
        let chosen = {
            let memory = &mut *lock(&self.memory);
            if let Err(why) = &judged
                && !memory.trial.is_judged(&wanted)
            {
                warn!(%why, "whether PostgreSQL takes the cluster's settings is not known");
            }
            let installed = memory.life.installed.as_ref().map(Files::server_settings);
            memory.trial.choose(&wanted, judged, installed)
        };
        match chosen {
            Some(chosen) => Ok(chosen),
            None => Ok(self.written(wanted).await?.0),
        }
    }

    /// Returns the operator's settings that the running server has. No others are validated or
    /// applied, so a seal or a promotion never waits for that.
    pub(super) async fn server_settings_in_force(
        &self,
        spec: &ClusterSpec,
    ) -> Result<ServerSettings> {
        if let Some(files) = &lock(&self.memory).life.installed {
            return Ok(files.server_settings());
        }
        // After a reattach, the file shows which settings are in effect.
        self.load_kept().await?;
        let wanted = ServerSettings::of(spec);
        let (written, text) = self.written(wanted.clone()).await?;
        let is_written = |o: &ServerSettings| {
            conf::render_operator(&o.parameters).is_ok_and(|rendered| rendered.as_bytes() == text)
        };
        let memory = lock(&self.memory);
        let known = memory.trial.others(&wanted).map(|g| &g.settings).find(|o| is_written(o));
        Ok(match known {
            Some(known) if !is_written(&wanted) => known.clone(),
            _ => written,
        })
    }

    /// Returns the parameters on disk, with the rules of `wanted` if they are well formed, and the
    /// raw file.
    async fn written(&self, wanted: ServerSettings) -> Result<(ServerSettings, Vec<u8>)> {
        let path = self.settings.layout.pgdata.join("quorate.spec.conf");
        let text = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        let text = text.unwrap_or_default();
        let parameters = parse_operator(&String::from_utf8_lossy(&text));
        let rules = form_problem(&ServerSettings { parameters: BTreeMap::new(), ..wanted.clone() });
        let settings = match rules {
            None => ServerSettings { parameters, ..wanted },
            Some(_) => ServerSettings { parameters, ..ServerSettings::default() },
        };
        Ok((settings, text))
    }

    /// Validates settings once before use. Runs PostgreSQL only if the parameters differ from those
    /// in the files.
    async fn judge(&self, wanted: &ServerSettings) -> Result<()> {
        {
            let trial = &lock(&self.memory).trial;
            if trial.is_judged(wanted) && !trial.is_stale(wanted, Instant::now()) {
                return Ok(());
            }
        }
        let mut verdict = form_problem(wanted);
        if verdict.is_none() && self.settings.layout.pgdata.join("PG_VERSION").exists() {
            // Validation by PostgreSQL needs a data directory.
            let path = self.settings.layout.pgdata.join("quorate.spec.conf");
            let installed = blocking(move || files::read_if_exists(&path)).await?;
            let installed = installed.map_err(error::file)?;
            let text = conf::render_operator(&wanted.parameters).ok();
            if installed.as_deref() != text.as_deref().map(str::as_bytes) {
                let in_force = String::from_utf8_lossy(installed.as_deref().unwrap_or_default());
                let in_force = parse_operator(&in_force);
                verdict = self.ask_postgres(wanted, &in_force).await?;
            }
        }
        if let Some(why) = lock(&self.memory).trial.judge(wanted, verdict, Instant::now()) {
            warn!(%why, "the cluster's settings are refused: the last good ones stay");
        }
        Ok(())
    }

    async fn ask_postgres(
        &self,
        wanted: &ServerSettings,
        in_force: &BTreeMap<String, String>,
    ) -> Result<Option<Verdict>> {
        let (layout, user, parameters) = (&self.settings.layout, &self.user, &wanted.parameters);
        let checked =
            dry_start::check_settings(&self.binaries, user, layout, parameters, in_force).await;
        match checked {
            Ok(()) => Ok(None),
            Err(start::Error::Settings { message }) => {
                Ok(Some(Verdict { setting: wanted.named(&message), why: message }))
            }
            Err(e) => Err(error::start(e)),
        }
    }

    pub(super) async fn load_kept(&self) -> Result<()> {
        if lock(&self.memory).trial.kept.is_some() {
            return Ok(());
        }
        let path = self.good_file();
        let bytes = blocking(move || files::read_if_exists(&path)).await?.map_err(error::file)?;
        // An invalid file is treated as absent, and is written again.
        let kept = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        lock(&self.memory).trial.kept = Some(kept.unwrap_or_default());
        Ok(())
    }

    pub(super) async fn save_kept(&self, change: impl FnOnce(&mut Kept)) -> Result<()> {
        let mut kept = lock(&self.memory).trial.kept.clone().unwrap_or_default();
        change(&mut kept);
        let bytes = serde_json::to_vec_pretty(&kept).map_err(|e| Error::Failed(e.to_string()))?;
        let (path, owner) = (self.good_file(), self.owner.clone());
        // Access rules can contain a password.
        blocking(move || files::write_atomic(&path, &bytes, 0o600, &owner))
            .await?
            .map_err(error::file)?;
        lock(&self.memory).trial.kept = Some(kept);
        Ok(())
    }
}

/// Checks the syntax of settings. Returns a rejection if they cannot be rendered.
fn form_problem(settings: &ServerSettings) -> Option<Verdict> {
    if let Err(e) = conf::render_operator(&settings.parameters) {
        let why = e.to_string();
        return Some(Verdict { setting: settings.named(&why), why });
    }
    let rules = hba::Rules {
        agent: String::new(),
        superuser: String::new(),
        replication: String::new(),
        rewind: String::new(),
        peers: Vec::new(),
        peers_tls: false,
        slot_sync: false,
        operator: settings.hba.clone(),
        ident: settings.ident.clone(),
    };
    if let Err(e) = hba::render(&rules) {
        return Some(Verdict { setting: "hba".to_owned(), why: e.to_string() });
    }
    let ident = hba::render_ident(&rules).err()?;
    Some(Verdict { setting: "ident".to_owned(), why: ident.to_string() })
}

/// Checks, without running PostgreSQL, whether any setting may be lower than the data requires.
pub(super) fn may_be_too_low(
    floor: &BTreeMap<&'static str, u64>,
    settings: &ServerSettings,
    major: u32,
) -> bool {
    floor.iter().any(|(name, least)| {
        let given = settings.parameters.iter().find(|(k, _)| k.eq_ignore_ascii_case(name));
        let known = match given {
            Some((_, value)) => value.parse().unwrap_or(0),
            // PostgreSQL's defaults (manual, sections 20.3, 20.4, 20.6, 20.12).
            None => match *name {
                "max_connections" => 100,
                "max_worker_processes" => 8,
                "max_locks_per_transaction" if major >= 19 => 128,
                "max_locks_per_transaction" => 64,
                _ => 0,
            },
        };
        let known =
            if *name == "max_wal_senders" { known.max(u64::from(WAL_SENDERS_MAX)) } else { known };
        *least > known
    })
}

impl Files {
    /// Returns the operator's settings in these files.
    pub(super) fn server_settings(&self) -> ServerSettings {
        ServerSettings {
            parameters: self.settings.operator.clone(),
            hba: self.rules.operator.clone(),
            ident: self.rules.ident.clone(),
        }
    }

    /// Replaces the operator's settings in these files.
    pub(super) fn with_server_settings(mut self, settings: ServerSettings, major: u32) -> Self {
        self.rules.slot_sync = conf::syncs_slots(major, &settings.parameters);
        self.settings.operator = settings.parameters;
        (self.rules.operator, self.rules.ident) = (settings.hba, settings.ident);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_looks_only_where_it_may_have_to() {
        let floor = BTreeMap::from([("max_connections", 100), ("max_wal_senders", 32)]);
        assert!(!may_be_too_low(&floor, &ServerSettings::default(), 15));
        let set = |value: &str| ServerSettings {
            parameters: BTreeMap::from([("max_connections".to_owned(), value.to_owned())]),
            ..Default::default()
        };
        assert!(may_be_too_low(&floor, &set("50"), 15));
        assert!(!may_be_too_low(&floor, &set("200"), 15));
        assert!(may_be_too_low(&floor, &set("0x64"), 15), "what is not understood is looked at");
    }

    #[test]
    fn what_cannot_be_written_is_refused_by_its_form() {
        assert_eq!(form_problem(&ServerSettings::default()), None);
        let hba = ServerSettings { hba: vec!["hosts all".into()], ..Default::default() };
        assert_eq!(form_problem(&hba).unwrap().setting, "hba");
        let ident = ServerSettings { ident: vec!["a b".into()], ..Default::default() };
        assert_eq!(form_problem(&ident).unwrap().setting, "ident");
        let owned = BTreeMap::from([("port".to_owned(), "1".to_owned())]);
        let owned = ServerSettings { parameters: owned, ..Default::default() };
        assert_eq!(form_problem(&owned).unwrap().setting, "port");
    }
}
