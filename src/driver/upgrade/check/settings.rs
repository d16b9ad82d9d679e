//! Finds the settings that the new version rejects, wherever they are made.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_config::is_setting_name;
use quorate_domain::spec::preload_libraries::{preload_settings, split_library_list};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{MemberCheck, UpgradeOptions};
use quorate_postgres::config::manual_edits::AUTO_CONF_FILE;
use quorate_postgres::config::{conf, libraries};
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::upgrade::installation::{ExtensionDirs, SettingsProbe};
use quorate_postgres::upgrade::inventory::RoleSetting;
use quorate_postgres::upgrade::package::LogicalSlot;

use super::{Inventory, failed};
use crate::error::{self, Result};
use crate::parameters::conf::parse_parameters;
use crate::{PgDatabase, blocking};

const BASE_FILE: &str = "postgresql.base.conf";

type Parameters = BTreeMap<String, String>;

/// The member's configuration without what the new version rejects, so that a rehearsal can find
/// further obstacles.
pub(super) struct AcceptedSettings {
    pub spec: ClusterSpec,
    pub alter_system: Parameters,
    pub base_file: Option<PathBuf>,
    /// The logical slots that the new version must create with these settings.
    pub slots: Vec<LogicalSlot>,
    pub options: UpgradeOptions,
}

/// Tests settings against both versions.
struct SettingsCheck<'a> {
    old: SettingsProbe<'a>,
    new: SettingsProbe<'a>,
    dirs: Option<ExtensionDirs>,
    library_path: String,
    pgdata: PathBuf,
}

impl SettingsCheck<'_> {
    /// Checks the parameters that the upgrade sets, which no server has validated yet.
    async fn check_new_settings(
        &self,
        accepted: &mut AcceptedSettings,
        check: &mut MemberCheck,
    ) -> Result<()> {
        let (settings, to) = (&mut accepted.options.settings, self.new.binaries.major());
        let mut rejected = self.new.rejected(settings).await.map_err(failed)?;
        rejected.extend(self.rejected(settings).await?);
        for (name, why) in rejected {
            check.obstacles.push(format!("PostgreSQL {to} cannot use --set {name}: {why}"));
            settings.remove(&name);
            accepted.spec.parameters.remove(&name);
        }
        for name in accepted.alter_system.keys() {
            if settings.contains_key(&name.to_ascii_lowercase()) {
                check.obstacles.push(format!(
                    "ALTER SYSTEM would override --set {name}; run `ALTER SYSTEM RESET {name}`"
                ));
            }
        }
        Ok(())
    }

    /// Returns why each setting that the new version cannot use is rejected.
    async fn rejected(&self, settings: &Parameters) -> Result<Parameters> {
        let mut writable = settings.clone();
        writable.retain(|name, value| is_setting_name(name) && conf::quote(value).is_some());
        let mut rejected = self.new.rejected(&writable).await.map_err(failed)?;
        // Some settings, such as `role`, are valid only within a session.
        writable.retain(|name, _| rejected.contains_key(name));
        let already = self.old.rejected(&writable).await.map_err(failed)?;
        rejected.retain(|name, _| !already.contains_key(name));
        let Some(dirs) = self.dirs.clone() else { return Ok(rejected) };
        let (settings, path, pgdata) =
            (settings.clone(), self.library_path.clone(), self.pgdata.clone());
        blocking(move || {
            for (name, value, _) in preload_settings(&settings) {
                let is_missing = |library: &String| {
                    let one = Parameters::from([(name.clone(), format!("\"{library}\""))]);
                    libraries::first_missing(&one, &path, &dirs.libdir, &pgdata).is_some()
                };
                let missing: Vec<_> =
                    split_library_list(value).into_iter().filter(is_missing).collect();
                if !missing.is_empty() {
                    let why = format!("install the package of library {}", missing.join(", "));
                    rejected.insert(name.clone(), why);
                }
            }
            rejected
        })
        .await
    }
}

impl PgDatabase {
    pub(super) async fn check_settings(
        &self,
        new: &Binaries,
        dirs: Option<ExtensionDirs>,
        spec: &ClusterSpec,
        options: &UpgradeOptions,
        inventory: &Inventory,
        check: &mut MemberCheck,
    ) -> Result<AcceptedSettings> {
        let (layout, user, to) = (&self.settings.layout, &self.user, new.major());
        let versions = SettingsCheck {
            old: SettingsProbe { binaries: &self.binaries, user, dir: &layout.run_dir },
            new: SettingsProbe { binaries: new, user, dir: &layout.run_dir },
            dirs,
            library_path: inventory.library_path(),
            pgdata: layout.pgdata.clone(),
        };
        let (auto_file, base_file) =
            (layout.pgdata.join(AUTO_CONF_FILE), layout.pgdata.join(BASE_FILE));
        let read = move || {
            let base_file = files::exists(&base_file)?.then_some(base_file);
            Ok::<_, files::Error>((files::read_if_exists(&auto_file)?, base_file))
        };
        let (auto, base_file) = blocking(read).await?.map_err(error::file)?;
        let alter_system = parse_parameters(&String::from_utf8_lossy(&auto.unwrap_or_default()));
        let mut accepted = AcceptedSettings {
            slots: inventory.slots.clone(),
            spec: spec.clone(),
            options: options.clone(),
            alter_system,
            base_file,
        };
        versions.check_new_settings(&mut accepted, check).await?;
        let mut report = |name: &str, source: &str, why: &str, command: &str| {
            check.obstacles.push(format!(
                "PostgreSQL {to} cannot use parameter {name} of {source}: {why}; to remove it, run \
                 `{command} {name}`"
            ));
        };
        for (name, why) in versions.rejected(&accepted.spec.parameters).await? {
            report(&name, "the cluster configuration", &why, "hactl config set --unset");
            accepted.spec.parameters.remove(&name);
        }
        for (name, why) in versions.rejected(&accepted.alter_system).await? {
            report(&name, "this member", &why, "ALTER SYSTEM RESET");
            accepted.alter_system.remove(&name);
        }
        // Thousands of roles may have the same few settings.
        let mut results: BTreeMap<(&String, &String), Option<String>> = BTreeMap::new();
        for RoleSetting { owner, name, value } in &inventory.role_settings {
            if !results.contains_key(&(name, value)) && !is_unchecked(name) {
                let one = Parameters::from([(name.clone(), value.clone())]);
                let why = versions.rejected(&one).await?.remove(name);
                results.insert((name, value), why);
            }
            if let Some(Some(why)) = results.get(&(name, value)) {
                report(name, "a role or database", why, &format!("ALTER {owner} RESET"));
            }
        }
        if let Some(path) = accepted.base_file.clone()
            && let Some(why) = versions.new.file_error(&path).await.map_err(failed)?
        {
            let text = format!("PostgreSQL {to} rejects {BASE_FILE}: {why}; edit the file");
            check.obstacles.push(text);
            accepted.base_file = None;
        }
        Ok(accepted)
    }
}

/// Whether every value of a setting is accepted. These often differ for each role.
fn is_unchecked(name: &str) -> bool {
    name.contains('.') || ["search_path", "application_name", "role"].contains(&name)
}
