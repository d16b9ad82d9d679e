//! Loads `pg_hba.conf` rules from the local member, or else from the control plane.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;
use tracing::warn;

use super::certificate::{CertificatePolicy, NoPolicy};
use super::rules::{Dialect, HbaRule, HbaRules};
use crate::auth::local_catalog::{LocalCatalog, unhex};

/// Query for the time at which PostgreSQL loaded its configuration. The result changes with every
/// reload and restart.
const LOAD_TIME_QUERY: &str = "SELECT extract(epoch FROM pg_conf_load_time())";
/// Query that returns a row if a reload may have left that time unchanged. An error in another
/// configuration file does that, but does not keep PostgreSQL from loading the rules. A file that has
/// changed since may have had one.
const UNRECORDED_RELOAD_QUERY: &str = "SELECT FROM pg_file_settings WHERE error IS NOT NULL \
    AND (lower(name) IN (SELECT lower(name) FROM pg_settings)) IS NOT TRUE \
    UNION SELECT FROM (SELECT sourcefile FROM pg_file_settings UNION SELECT 'postgresql.auto.conf') files \
    WHERE (pg_stat_file(sourcefile, true)).modification > pg_conf_load_time()";
/// Minimum interval of that query, which parses the files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Query for the content and validity of `pg_hba.conf`. The file itself is read because
/// `pg_hba_file_rules` drops the quotes that distinguish `"all"` from `all`. A row without a type
/// is an error for which PostgreSQL has refused the file.
const FILE_QUERY: &str = "SELECT current_setting('server_version_num')::int >= 160000, \
                    (SELECT bool_and(type IS NOT NULL) FROM pg_hba_file_rules), \
                    encode(pg_read_binary_file(current_setting('hba_file')), 'hex')";
/// Query for the `pg_hba.conf` rules as PostgreSQL has parsed them, one line each. Used for a file
/// with includes or an unusual notation.
const EXPANDED_RULES_QUERY: &str = r#"
    SELECT concat_ws(' ', type,
        (SELECT string_agg(CASE WHEN n ~ '^[a-z]+$' THEN n ELSE '"' || replace(n, '"', '""') || '"' END, ',')
         FROM unnest(database) n),
        (SELECT string_agg(regexp_replace(replace(n, '"', '""'), '^(all$|\+)?(.*)$', '\1"\2"'), ',')
         FROM unnest(user_name) n),
        address, netmask, auth_method,
        (SELECT string_agg('"' || replace(n, '"', '""') || '"', ' ') FROM unnest(options) n))
    FROM pg_hba_file_rules"#;

/// The local member's `pg_hba.conf` rules, as of its last reload.
#[derive(Debug, Default)]
pub(crate) struct MemberRules(Mutex<LoadedRules>);

#[derive(Debug, Default, Clone)]
struct LoadedRules {
    load_time: Option<Vec<u8>>,
    checked: Option<Instant>,
    rules: Option<Arc<HbaRules>>,
}

impl MemberRules {
    /// Returns the `pg_hba.conf` rules in force on the local member; `None` if it is unreachable,
    /// or has had no valid file since the proxy started.
    pub(super) async fn current(&self, member: &LocalCatalog) -> Option<Arc<HbaRules>> {
        let mut load_time = member.query(LOAD_TIME_QUERY.to_owned()).await?.pop()?.pop()?;
        let cached = self.0.lock_unpoisoned().clone();
        let checked = Some(Instant::now());
        if cached.load_time == load_time {
            if cached.checked.is_some_and(|at| at.elapsed() < RELOAD_CHECK_INTERVAL) {
                return cached.rules;
            }
            self.0.lock_unpoisoned().checked = checked;
            if member.query(UNRECORDED_RELOAD_QUERY.to_owned()).await?.is_empty() {
                return cached.rules;
            }
        }
        let row = member.query(FILE_QUERY.to_owned()).await?.pop()?;
        let [has_patterns, is_valid, Some(file)] = &row[..] else { return None };
        let is_true = |value: &Option<Vec<u8>>| value.as_deref() == Some(b"t");
        let rules = if is_true(is_valid) {
            let dialect = Dialect { has_patterns: is_true(has_patterns), has_options: true };
            let mut rules = HbaRules::parse(&unhex(file)?, dialect);
            if !rules.is_complete() {
                let rows = member.query(EXPANDED_RULES_QUERY.to_owned()).await?;
                let lines: Vec<Vec<u8>> = rows.into_iter().flatten().flatten().collect();
                rules = HbaRules::parse(&lines.join(&b'\n'), dialect);
                rules.certificates = Err(NoPolicy::Includes);
            } else if rules.rules.iter().any(HbaRule::requires_certificate) {
                rules.certificates = CertificatePolicy::load(member, dialect).await;
                if matches!(rules.certificates, Err(NoPolicy::Unreadable)) {
                    // The next login tries again.
                    load_time = None;
                }
            }
            Some(Arc::new(rules))
        } else {
            warn!("pg_hba.conf of the local member has an error; the previous rules stay in force");
            if let Some(Ok(policy)) = cached.rules.as_ref().map(|rules| &rules.certificates) {
                policy.invalidate();
            }
            cached.rules
        };
        *self.0.lock_unpoisoned() = LoadedRules { load_time, checked, rules: rules.clone() };
        rules
    }

    /// Returns the `pg_hba.conf` rules that the local member had when it was last reachable.
    pub(super) fn last_known(&self) -> Option<Arc<HbaRules>> {
        self.0.lock_unpoisoned().rules.clone()
    }
}

/// The `pg_hba.conf` lines received from the control plane, and the rules parsed from them.
type CachedRules = (Option<Vec<String>>, Option<Arc<HbaRules>>);

/// Parses the `pg_hba.conf` rules that the control plane sends for a cluster. Returns `None` if it
/// sends none, which is logged once.
pub(super) fn from_control_plane(
    cluster: &str,
    lines: &Option<Vec<String>>,
) -> Option<Arc<HbaRules>> {
    // Only saves compiling the regular expressions at each login.
    static PARSED: Mutex<BTreeMap<String, CachedRules>> = Mutex::new(BTreeMap::new());
    if let Some((_, rules)) =
        PARSED.lock_unpoisoned().get(cluster).filter(|(cached, _)| cached == lines)
    {
        return rules.clone();
    }
    // The server's version is unknown. Before 16 a name with a leading slash has no plausible use.
    let dialect = Dialect { has_patterns: true, has_options: false };
    let parse =
        |lines: &Vec<String>| Arc::new(HbaRules::parse(lines.join("\n").as_bytes(), dialect));
    let rules = lines.as_ref().map(parse);
    if rules.is_none() {
        warn!(
            cluster,
            "the control plane sends no pg_hba.conf rules, so the proxy cannot check client addresses; \
             upgrade hanode on the controllers"
        );
    }
    PARSED.lock_unpoisoned().insert(cluster.to_owned(), (lines.clone(), rules.clone()));
    rules
}
