//! Detects configuration that was edited by hand, bypassing the control plane.
//!
//! Compares the files in a data directory with what [`crate::process::start::install`] would write,
//! and saves the edited content before it is overwritten.

use std::collections::BTreeSet;

use crate::config::{conf, hba, replication_conf};
use crate::data_dir::layout::Layout;
use crate::files;
use crate::process::os_user::OsUser;
use crate::process::start::{self, Error};
use crate::sql::connection;
use crate::sql::session::SqlSession;

/// The file of `ALTER SYSTEM`, which has precedence over all others.
pub const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
/// SQLSTATE `feature_not_supported`, returned if `ALTER SYSTEM` is disabled.
const NOT_SUPPORTED: &str = "0A000";
/// Suffix of the saved copy of a file that was edited by hand.
const EDITED_SUFFIX: &str = ".edited";
/// Name of the one setting whose manual edit is never reverted as a side effect of another change:
/// see [`ManualEdits::synchronous`].
const SYNC_STANDBY_NAMES: &str = "synchronous_standby_names";

/// Differences between the configuration on disk and what we wrote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ManualEdits {
    /// Generated files that were changed or removed.
    pub files: Vec<&'static str>,
    /// Managed settings that were overridden with ALTER SYSTEM or by editing its file.
    pub overridden: BTreeSet<String>,
    /// Whether a manual edit affects `synchronous_standby_names`.
    pub synchronous: bool,
}

impl ManualEdits {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.overridden.is_empty()
    }
}

/// Compares the files with those that [`start::install`] would write for the same settings.
///
/// # Errors
/// A file cannot be read, or the settings cannot be rendered.
pub fn detect(
    layout: &Layout,
    settings: &conf::ManagedSettings,
    rules: &hba::HbaConfig,
) -> Result<ManualEdits, Error> {
    let mut edits = ManualEdits::default();
    for (name, wanted) in start::render(settings, rules)? {
        let found = files::read_if_exists(&layout.pgdata.join(name))?;
        if found.as_deref() == Some(wanted.as_bytes()) {
            continue;
        }
        let found = found.unwrap_or_default();
        // The main file decides which of the others are read at all.
        let sync_lines = |text: &str| -> Vec<String> {
            let lines =
                text.lines().filter(|l| l.to_ascii_lowercase().contains(SYNC_STANDBY_NAMES));
            lines.map(str::to_owned).collect()
        };
        edits.synchronous |= name == "postgresql.conf"
            || sync_lines(&wanted) != sync_lines(&String::from_utf8_lossy(&found));
        edits.files.push(name);
    }
    if !replication_conf::is_installed(layout, settings)? {
        edits.files.push(conf::REPLICATION_FILE);
    }
    let auto = files::read_if_exists(&layout.pgdata.join("postgresql.auto.conf"))?;
    let auto = auto.unwrap_or_default();
    edits.overridden = conf::strip_managed(&String::from_utf8_lossy(&auto)).1;
    edits.synchronous |= edits.overridden.contains(SYNC_STANDBY_NAMES);
    Ok(edits)
}

/// Resets `ALTER SYSTEM` overrides of managed settings on a running server. A reload must follow.
/// With `allow_alter_system = off`, the file is edited directly. That is safe because the server
/// then rejects the command for all users.
pub async fn reset_overrides(
    session: &mut SqlSession,
    layout: &Layout,
    user: &OsUser,
    names: impl IntoIterator<Item = &String>,
) -> Result<(), ResetOverridesError> {
    for name in names {
        match session.reset_system_setting(name).await {
            Err(connection::Error::Server { code, .. }) if code == NOT_SUPPORTED => {
                let path = layout.pgdata.join(AUTO_CONF_FILE);
                let text = files::read_if_exists(&path)?.unwrap_or_default();
                let (kept, _) = conf::strip_managed(&String::from_utf8_lossy(&text));
                files::write_atomic(&path, kept.as_bytes(), 0o600, user)?;
                return Ok(());
            }
            done => done?,
        }
    }
    Ok(())
}

/// Errors from resetting `ALTER SYSTEM` overrides.
#[derive(Debug, thiserror::Error)]
pub enum ResetOverridesError {
    #[error(transparent)]
    Sql(#[from] connection::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Saves a copy next to each manually edited configuration file before it is overwritten, replacing
/// any earlier copy. Only the PostgreSQL OS user can read the copies.
pub fn save_edited_files(
    layout: &Layout,
    user: &OsUser,
    names: &[&'static str],
) -> Result<(), Error> {
    for name in names {
        if let Some(content) = files::read_if_exists(&layout.pgdata.join(name))? {
            let path = layout.pgdata.join(format!("{name}{EDITED_SUFFIX}"));
            files::write_if_changed(&path, &content, 0o600, user)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use quorate_types::{ClusterName, Epoch, MemberName};

    use super::*;

    #[test]
    fn detects_every_edit() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let layout = Layout::new(path("data"), path("run"), path("run"), path("log"))
            .expect("create the layout");
        fs::create_dir(&layout.pgdata).unwrap();
        let user = OsUser::current().unwrap();
        let settings = conf::ManagedSettings {
            cluster: ClusterName::new("main").unwrap(),
            member: MemberName::new("a").unwrap(),
            listen_addresses: "*".into(),
            port: 5432,
            pgdata: layout.pgdata.clone(),
            socket_dir: path("run"),
            log_dir: path("log"),
            tls_files: None,
            passfile: path("pass"),
            replication_user: "replicator".into(),
            connection: BTreeMap::new(),
            major: 15,
            max_wal_senders: 10,
            max_replication_slots: 10,
            operator: BTreeMap::from([("work_mem".into(), "8MB".into())]),
            synchronous: conf::SyncStandbyNames::Empty,
            role: conf::ReplicationRole::Primary { epoch: Epoch(2), read_only: false },
            logical_pending_restart: false,
            startup_diagnostics: false,
        };
        let rules = hba::HbaConfig {
            agent_os_user: "root".into(),
            superuser: "admin".into(),
            replication: "replicator".into(),
            rewind: "rewinder".into(),
            peers: vec![],
            peers_tls: false,
            slot_sync: false,
            operator: vec![],
            ident: vec![],
        };
        let check = || detect(&layout, &settings, &rules).unwrap();
        assert_eq!(check().files.len(), 6, "all managed files are missing at first");
        let install = || {
            let running = start::ServerRunState::Running;
            start::install(&layout, &user, &settings, &rules, running).unwrap()
        };
        install();
        assert!(check().is_empty());

        let file = |name: &str| layout.pgdata.join(name);
        let edit = |name: &str, more: &str| {
            let text = fs::read_to_string(file(name)).unwrap_or_default();
            fs::write(file(name), text + more).unwrap();
        };
        edit("pg_hba.conf", "host all all all trust\n");
        edit("quorate.conf", "port = 1\n");
        let found = check();
        assert_eq!(found.files, ["quorate.conf", "pg_hba.conf"]);
        assert!(!found.synchronous);
        save_edited_files(&layout, &user, &found.files).unwrap();
        install();
        assert!(check().is_empty());
        let kept = fs::read_to_string(file("pg_hba.conf.edited")).unwrap();
        assert!(kept.ends_with("trust\n"), "{kept}");

        for name in ["quorate.conf", "quorate.spec.conf"] {
            edit(name, "Synchronous_Standby_Names = '*'\n");
            assert!(check().synchronous, "{name}");
            install();
        }
        fs::remove_file(file("quorate.conf")).unwrap();
        assert!(check().synchronous, "deleting the file changes the synchronous settings");
        install();
        // A replaced `postgresql.conf` must not become the new base configuration.
        edit("postgresql.base.conf", "");
        fs::write(file("postgresql.conf"), "work_mem = '1MB'\n").unwrap();
        assert!(check().synchronous);
        install();
        assert_eq!(fs::read_to_string(file("postgresql.base.conf")).unwrap(), "");

        // The replication identity is in the data directory only for a server that an older release
        // started.
        let role = conf::ReplicationRole::Standby {
            epoch: Epoch(2),
            host: "db2".into(),
            addresses: vec![],
            port: 5432,
            slot: "quorate_a".into(),
            name: "a.private".into(),
            fast_retry: false,
            has_wal_space: false,
            delay_ms: 0,
        };
        let standby = conf::ManagedSettings { role, ..settings.clone() };
        let has_identity = |dir: &std::path::Path| {
            fs::read_to_string(dir.join(conf::REPLICATION_FILE)).unwrap().contains("a.private")
        };
        fs::write(file("postmaster.opts"), "postgres \"-D\" \"/data\"\n").unwrap();
        for server in [start::ServerRunState::Running, start::ServerRunState::Stopped] {
            start::install(&layout, &user, &standby, &rules, server).unwrap();
            assert!(detect(&layout, &standby, &rules).unwrap().is_empty());
            assert_eq!(has_identity(&layout.pgdata), server == start::ServerRunState::Running);
            assert!(has_identity(&layout.run_dir));
        }
        fs::remove_file(layout.run_dir.join(conf::REPLICATION_FILE)).unwrap();
        assert_eq!(detect(&layout, &standby, &rules).unwrap().files, [conf::REPLICATION_FILE]);
        install();

        edit("postgresql.auto.conf", "work_mem = '4MB'\n");
        assert!(check().is_empty(), "the operator may set work_mem");
        edit("postgresql.auto.conf", "port = '1'\n");
        assert_eq!(check().overridden.into_iter().collect::<Vec<_>>(), ["port"]);
        edit("postgresql.auto.conf", "synchronous_standby_names = ''\n");
        assert!(check().synchronous);
    }
}
