//! Detects configuration that was edited by hand, bypassing the control plane.
//!
//! Compares the files in a data directory with what [`super::start::install`] would write, and
//! saves the edited content before it is overwritten.

use std::collections::BTreeSet;

use crate::layout::Layout;
use crate::os_user::OsUser;
use crate::sql::Session;
use crate::start::{self, Error};
use crate::{conf, connect, files, hba, replication_conf};

/// The file of `ALTER SYSTEM`, which has precedence over all others.
pub const SYSTEM_FILE: &str = "postgresql.auto.conf";
/// SQLSTATE `feature_not_supported`, returned if `ALTER SYSTEM` is disabled.
const NOT_SUPPORTED: &str = "0A000";
/// Suffix of the saved copy of a file that was edited by hand.
const EDITED: &str = ".edited";
/// The setting that is never repaired as a side effect: see [`Changed::synchronous`].
const NAMES: &str = "synchronous_standby_names";

/// Differences between the configuration on disk and what we wrote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changed {
    /// Generated files that were changed or removed.
    pub files: Vec<&'static str>,
    /// Managed settings that were overridden with ALTER SYSTEM or by editing its file.
    pub overridden: BTreeSet<String>,
    /// Whether `synchronous_standby_names` is affected.
    pub synchronous: bool,
}

impl Changed {
    pub fn is_nothing(&self) -> bool {
        self.files.is_empty() && self.overridden.is_empty()
    }
}

/// Compares the files with those that [`start::install`] would write for the same settings.
///
/// # Errors
/// A file cannot be read, or the settings cannot be rendered.
pub fn changed(
    layout: &Layout,
    settings: &conf::Settings,
    rules: &hba::Rules,
) -> Result<Changed, Error> {
    let mut changed = Changed::default();
    for (name, wanted) in start::render(settings, rules)? {
        let found = files::read_if_exists(&layout.pgdata.join(name))?;
        if found.as_deref() == Some(wanted.as_bytes()) {
            continue;
        }
        let found = found.unwrap_or_default();
        // The main file decides which of the others are read at all.
        let about = |text: &str| -> Vec<String> {
            let lines = text.lines().filter(|l| l.to_ascii_lowercase().contains(NAMES));
            lines.map(str::to_owned).collect()
        };
        changed.synchronous |=
            name == "postgresql.conf" || about(&wanted) != about(&String::from_utf8_lossy(&found));
        changed.files.push(name);
    }
    if !replication_conf::is_installed(layout, settings)? {
        changed.files.push(conf::REPLICATION_FILE);
    }
    let auto = files::read_if_exists(&layout.pgdata.join("postgresql.auto.conf"))?;
    let auto = auto.unwrap_or_default();
    changed.overridden = conf::strip_owned(&String::from_utf8_lossy(&auto)).1;
    changed.synchronous |= changed.overridden.contains(NAMES);
    Ok(changed)
}

/// Resets `ALTER SYSTEM` overrides of managed settings on a running server. A reload must follow.
/// With `allow_alter_system = off`, the file is edited directly. That is safe because the server
/// then rejects the command for all users.
pub async fn take_back(
    session: &mut Session,
    layout: &Layout,
    user: &OsUser,
    names: impl IntoIterator<Item = &String>,
) -> Result<(), TakeBackError> {
    for name in names {
        match session.reset_system_setting(name).await {
            Err(connect::Error::Server { code, .. }) if code == NOT_SUPPORTED => {
                let path = layout.pgdata.join(SYSTEM_FILE);
                let text = files::read_if_exists(&path)?.unwrap_or_default();
                let (kept, _) = conf::strip_owned(&String::from_utf8_lossy(&text));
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
pub enum TakeBackError {
    #[error(transparent)]
    Sql(#[from] connect::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// Saves a copy next to each file that is about to be overwritten, replacing any earlier copy. Only
/// the PostgreSQL OS user can read the copies.
pub fn keep(layout: &Layout, user: &OsUser, names: &[&'static str]) -> Result<(), Error> {
    for name in names {
        if let Some(content) = files::read_if_exists(&layout.pgdata.join(name))? {
            let path = layout.pgdata.join(format!("{name}{EDITED}"));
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
    fn every_change_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let layout =
            Layout::new(path("data"), path("run"), path("run"), path("log")).expect("a layout");
        fs::create_dir(&layout.pgdata).unwrap();
        let user = OsUser::current().unwrap();
        let settings = conf::Settings {
            cluster: ClusterName::new("main").unwrap(),
            member: MemberName::new("a").unwrap(),
            listen_addresses: "*".into(),
            port: 5432,
            pgdata: layout.pgdata.clone(),
            socket_dir: path("run"),
            log_dir: path("log"),
            encryption: None,
            passfile: path("pass"),
            replication_user: "replicator".into(),
            connection: BTreeMap::new(),
            major: 15,
            max_wal_senders: 10,
            max_replication_slots: 10,
            operator: BTreeMap::from([("work_mem".into(), "8MB".into())]),
            synchronous: conf::Synchronous::Nobody,
            role: conf::Role::Primary { epoch: Epoch(2), read_only: false },
            waits_for_logical: false,
            telling: false,
        };
        let rules = hba::Rules {
            agent: "root".into(),
            superuser: "admin".into(),
            replication: "replicator".into(),
            rewind: "rewinder".into(),
            peers: vec![],
            peers_tls: false,
            slot_sync: false,
            operator: vec![],
            ident: vec![],
        };
        let look = || changed(&layout, &settings, &rules).unwrap();
        assert_eq!(look().files.len(), 6, "nothing is there yet");
        let install = || {
            let running = start::ServerIs::Running;
            start::install(&layout, &user, &settings, &rules, running).unwrap()
        };
        install();
        assert!(look().is_nothing());

        let file = |name: &str| layout.pgdata.join(name);
        let edit = |name: &str, more: &str| {
            let text = fs::read_to_string(file(name)).unwrap_or_default();
            fs::write(file(name), text + more).unwrap();
        };
        edit("pg_hba.conf", "host all all all trust\n");
        edit("quorate.conf", "port = 1\n");
        let found = look();
        assert_eq!(found.files, ["quorate.conf", "pg_hba.conf"]);
        assert!(!found.synchronous);
        keep(&layout, &user, &found.files).unwrap();
        install();
        assert!(look().is_nothing());
        let kept = fs::read_to_string(file("pg_hba.conf.edited")).unwrap();
        assert!(kept.ends_with("trust\n"), "{kept}");

        for name in ["quorate.conf", "quorate.spec.conf"] {
            edit(name, "Synchronous_Standby_Names = '*'\n");
            assert!(look().synchronous, "{name}");
            install();
        }
        fs::remove_file(file("quorate.conf")).unwrap();
        assert!(look().synchronous, "a file that is gone sets nothing");
        install();
        // A replaced `postgresql.conf` must not become the new base configuration.
        edit("postgresql.base.conf", "");
        fs::write(file("postgresql.conf"), "work_mem = '1MB'\n").unwrap();
        assert!(look().synchronous);
        install();
        assert_eq!(fs::read_to_string(file("postgresql.base.conf")).unwrap(), "");

        // The replication identity is in the data directory only for a server that an older release started.
        let role = conf::Role::Standby {
            epoch: Epoch(2),
            host: "db2".into(),
            addresses: vec![],
            port: 5432,
            slot: "quorate_a".into(),
            name: "a.private".into(),
            eager: false,
            roomy: false,
            delay_ms: 0,
        };
        let standby = conf::Settings { role, ..settings.clone() };
        let has_identity = |dir: &std::path::Path| {
            fs::read_to_string(dir.join(conf::REPLICATION_FILE)).unwrap().contains("a.private")
        };
        fs::write(file("postmaster.opts"), "postgres \"-D\" \"/data\"\n").unwrap();
        for server in [start::ServerIs::Running, start::ServerIs::Stopped] {
            start::install(&layout, &user, &standby, &rules, server).unwrap();
            assert!(changed(&layout, &standby, &rules).unwrap().is_nothing());
            assert_eq!(has_identity(&layout.pgdata), server == start::ServerIs::Running);
            assert!(has_identity(&layout.run_dir));
        }
        fs::remove_file(layout.run_dir.join(conf::REPLICATION_FILE)).unwrap();
        assert_eq!(changed(&layout, &standby, &rules).unwrap().files, [conf::REPLICATION_FILE]);
        install();

        edit("postgresql.auto.conf", "work_mem = '4MB'\n");
        assert!(look().is_nothing(), "that one is the operator's");
        edit("postgresql.auto.conf", "port = '1'\n");
        assert_eq!(look().overridden.into_iter().collect::<Vec<_>>(), ["port"]);
        edit("postgresql.auto.conf", "synchronous_standby_names = ''\n");
        assert!(look().synchronous);
    }
}
