//! Catalog of the settings that the running PostgreSQL supports, for validation on the leader.

use std::collections::BTreeMap;

use quorate_domain::spec::settings_catalog::{
    SettingContext, SettingDefinition, SettingType, SettingsCatalog,
};
use quorate_postgres::config::conf;
use quorate_postgres::config::pg_settings::{self, PgSettingsRow};
use quorate_postgres::sql::session::SqlSession;

use crate::error::{self, Result};
use crate::{PgDatabase, STATEMENT_TIMEOUT};

impl PgDatabase {
    pub(crate) async fn catalog(&self) -> Result<SettingsCatalog> {
        self.running()?;
        // Use a separate session: this runs concurrently with the worker.
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let all = pg_settings::catalog(&mut session).await.map_err(error::sql)?;
        let mut entries =
            all.into_iter().map(|s| (s.name.to_ascii_lowercase(), entry(s))).collect();
        add_former_names(&mut entries);
        Ok(SettingsCatalog { major: self.binaries.major(), entries })
    }
}

/// Obsolete setting names with their current ones. PostgreSQL still accepts them in files but does
/// not list them (`map_old_guc_names` in its source).
const FORMER_NAMES: [(&str, &str); 3] = [
    ("sort_mem", "work_mem"),
    // Renamed in 18.
    ("ssl_ecdh_curve", "ssl_groups"),
    ("vacuum_mem", "maintenance_work_mem"),
];

fn add_former_names(entries: &mut BTreeMap<String, SettingDefinition>) {
    for (former, name) in FORMER_NAMES {
        if let Some(entry) = entries.get(name).cloned() {
            entries.entry(former.to_owned()).or_insert(entry);
        }
    }
}

fn entry(setting: PgSettingsRow) -> SettingDefinition {
    // The operator may also set some of the managed settings.
    let owned = conf::is_managed(&setting.name) && !conf::is_tunable(&setting.name);
    let reason = |name: &str| {
        let known =
            quorate_config::managed_setting(name).or_else(|| quorate_config::former_reason(name));
        known.map_or("", |o| o.reason).to_owned()
    };
    let owned = owned.then(|| reason(&setting.name));
    let bound = |text: &str, none: f64| text.parse().unwrap_or(none);
    let (min, max) = (bound(&setting.min, f64::MIN), bound(&setting.max, f64::MAX));
    let kind = match setting.kind.as_str() {
        "bool" => SettingType::Bool,
        "integer" => SettingType::Integer { min, max, unit: setting.unit },
        "real" => SettingType::Real { min, max, unit: setting.unit },
        "enum" => SettingType::Enum { words: setting.enum_values },
        _ => SettingType::Text,
    };
    SettingDefinition { kind, context: SettingContext::parse(&setting.context), owned }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renamed PostgreSQL settings are still accepted under their former names, so a cluster
    /// configuration written before an upgrade stays valid.
    #[test]
    fn settings_are_known_by_their_former_names() {
        let curve = SettingDefinition {
            kind: SettingType::Text,
            context: SettingContext::Reload,
            owned: None,
        };
        let mut new = BTreeMap::from([("ssl_groups".to_owned(), curve.clone())]);
        add_former_names(&mut new);
        assert_eq!(new.get("ssl_ecdh_curve"), Some(&curve));
        let mut old = BTreeMap::from([("ssl_ecdh_curve".to_owned(), curve)]);
        let before = old.clone();
        add_former_names(&mut old);
        assert_eq!(old, before, "before PostgreSQL 18 the former name is the current one");
    }
}
