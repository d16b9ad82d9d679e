//! The options with which `initdb` creates a cluster's data, and the rules for combining them.
//!
//! These rules hold on every host. Whether a host has the locales is checked there, and reported as
//! [`InitdbSupport`].

mod encoding;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use encoding::server_encoding;

use super::settings_catalog::megabytes;
use super::{ClusterSpec, ConfigProblem};

const MIB: u64 = 1 << 20;
/// The WAL segment sizes that PostgreSQL supports. A size must also be a power of two.
pub const WAL_SEGMENT_BYTES: std::ops::RangeInclusive<u64> = MIB..=1024 * MIB;
const LOCALE_BYTES_MAX: usize = 63;
/// The default locale. It sorts the same on every host, so that an upgrade of the C library breaks
/// no index.
const DEFAULT_LOCALE: &str = "C.UTF-8";
/// The locales of the builtin provider, each with the first major version that has it.
const BUILTIN_LOCALES: [(&str, u32); 3] =
    [("C", 17), (DEFAULT_LOCALE, 17), ("PG_UNICODE_FAST", 18)];
/// The first major version in which ICU can be a database's default locale provider.
const ICU_MAJOR: u32 = 15;

/// The library that provides the default collation (PostgreSQL manual, "Locale Providers").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocaleProvider {
    Libc,
    Icu,
    Builtin,
}

impl LocaleProvider {
    pub const ALL: [Self; 3] = [Self::Libc, Self::Icu, Self::Builtin];

    /// Returns the name that `initdb` and configuration files use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Libc => "libc",
            Self::Icu => "icu",
            Self::Builtin => "builtin",
        }
    }
}

/// The options of `initdb`. They cannot be changed once the cluster has data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InitdbOptions {
    /// Server encoding, such as `UTF8`.
    pub encoding: String,
    /// Locale of the C library, for every category that is not set separately.
    pub locale: String,
    pub lc_collate: Option<String>,
    pub lc_ctype: Option<String>,
    pub locale_provider: LocaleProvider,
    pub icu_locale: Option<String>,
    pub builtin_locale: Option<String>,
    pub data_checksums: bool,
    pub wal_segment_bytes: u64,
}

impl Default for InitdbOptions {
    fn default() -> Self {
        Self {
            encoding: encoding::UTF8.to_owned(),
            locale: DEFAULT_LOCALE.to_owned(),
            lc_collate: None,
            lc_ctype: None,
            locale_provider: LocaleProvider::Libc,
            icu_locale: None,
            builtin_locale: None,
            data_checksums: true,
            wal_segment_bytes: 16 * MIB,
        }
    }
}

/// A member's report on whether its host supports the cluster's `initdb` options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitdbSupport {
    /// The options that were checked.
    pub options: InitdbOptions,
    /// The missing locale or feature, with a hint; `None` if the host supports the options.
    #[serde(default)]
    pub problem: Option<String>,
}

fn problem(option: &str, value: &str, problem: &str, hint: &str) -> ConfigProblem {
    let value = if value.is_empty() { String::new() } else { format!("{value:?}") };
    ConfigProblem::new(format!("initdb.{option}"), value, problem, hint)
}

impl InitdbOptions {
    /// Whether these are the options that earlier releases always used. They are also those of a
    /// cluster with adopted data, about which they say nothing.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the locale of the builtin provider, if that provider is chosen.
    pub fn effective_builtin_locale(&self) -> Option<&str> {
        let locale = self.builtin_locale.as_deref().unwrap_or(DEFAULT_LOCALE);
        (self.locale_provider == LocaleProvider::Builtin).then_some(locale)
    }

    /// Returns the locales of the C library that are set, each with the name of its option.
    pub fn libc_locales(&self) -> Vec<(&'static str, &str)> {
        let all = [
            ("locale", Some(self.locale.as_str())),
            ("lc_collate", self.lc_collate.as_deref()),
            ("lc_ctype", self.lc_ctype.as_deref()),
        ];
        all.into_iter().filter_map(|(option, locale)| Some((option, locale?))).collect()
    }

    /// Returns the name and value of each option that is set.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        let mut all = vec![("encoding", self.encoding.clone())];
        all.extend(self.libc_locales().into_iter().map(|(name, value)| (name, value.to_owned())));
        all.push(("locale_provider", self.locale_provider.name().to_owned()));
        all.extend(self.icu_locale.clone().map(|locale| ("icu_locale", locale)));
        all.extend(self.builtin_locale.clone().map(|locale| ("builtin_locale", locale)));
        all.push(("data_checksums", self.data_checksums.to_string()));
        all.push(("wal_segment_bytes", self.wal_segment_bytes.to_string()));
        all
    }

    /// Returns the name of an option whose value differs in `other`.
    pub fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let (own, other) = (self.entries(), other.entries());
        let differs = |entry: &&(&str, String)| !own.contains(entry) || !other.contains(entry);
        own.iter().chain(&other).find(differs).map(|(name, _)| *name)
    }

    /// Whether the server stores names as the UTF-8 bytes that Quorate sends at login.
    pub fn keeps_utf8(&self) -> bool {
        matches!(server_encoding(&self.encoding), Some(encoding::UTF8 | encoding::SQL_ASCII))
    }

    /// Returns the problem if PostgreSQL `major` lacks one of the options.
    pub fn version_problem(&self, major: u32) -> Option<ConfigProblem> {
        let provider = self.locale_provider.name();
        let builtin = self.effective_builtin_locale();
        let (option, value, since) = match BUILTIN_LOCALES.iter().find(|l| Some(l.0) == builtin) {
            Some((locale, since)) if major >= 17 => ("builtin_locale", *locale, *since),
            Some((_, since)) => ("locale_provider", provider, *since),
            None if self.locale_provider == LocaleProvider::Icu => {
                ("locale_provider", provider, ICU_MAJOR)
            }
            None => return None,
        };
        (major < since).then(|| {
            let text = format!("requires PostgreSQL {since} or later, but this is version {major}");
            let hint = format!("install PostgreSQL {since} or later, or choose another {option}");
            problem(option, value, &text, &hint)
        })
    }

    /// Returns the options that are invalid, or that contradict each other.
    pub fn problems(&self) -> Vec<ConfigProblem> {
        let mut all = Vec::new();
        let icu = self.icu_locale.as_deref().map(|locale| ("icu_locale", locale));
        for (option, locale) in self.libc_locales().into_iter().chain(icu) {
            if !is_locale_name(locale) {
                let hint = match option {
                    "icu_locale" => "use a language tag, such as de-DE",
                    _ => "use a name that `locale -a` lists",
                };
                all.push(problem(option, locale, "is not a valid locale name", hint));
            }
        }
        self.check_provider(&mut all);
        match server_encoding(&self.encoding) {
            Some(name) => self.check_encoding(name, &mut all),
            None => {
                let text = "is not a supported server encoding";
                let hint = format!("use one of {}", encoding::names().join(", "));
                all.push(problem("encoding", &self.encoding, text, &hint));
            }
        }
        let bytes = self.wal_segment_bytes;
        if !bytes.is_power_of_two() || !WAL_SEGMENT_BYTES.contains(&bytes) {
            all.push(ConfigProblem::new(
                "initdb.wal_segment_bytes",
                if bytes.is_multiple_of(MIB) {
                    format!("{}MB", bytes / MIB)
                } else {
                    bytes.to_string()
                },
                "must be a power of two between 1MB and 1GB",
                "use 1MB, 2MB, 4MB and so on",
            ));
        }
        all
    }

    fn check_provider(&self, all: &mut Vec<ConfigProblem>) {
        for (option, locale, provider) in [
            ("icu_locale", &self.icu_locale, LocaleProvider::Icu),
            ("builtin_locale", &self.builtin_locale, LocaleProvider::Builtin),
        ] {
            if let Some(locale) = locale.as_deref().filter(|_| self.locale_provider != provider) {
                let text = format!("has no effect with provider {}", self.locale_provider.name());
                let hint = format!("set locale_provider to {}, or remove it", provider.name());
                all.push(problem(option, locale, &text, &hint));
            }
        }
        if self.locale_provider == LocaleProvider::Icu && self.icu_locale.is_none() {
            let hint = "set it to a language tag, such as de-DE, or to und for the root locale";
            all.push(problem("icu_locale", "", "is required with provider icu", hint));
        }
        if let Some(locale) = self.effective_builtin_locale()
            && BUILTIN_LOCALES.iter().all(|(known, _)| *known != locale)
        {
            let hint = "use C, C.UTF-8 or PG_UNICODE_FAST";
            all.push(problem("builtin_locale", locale, "is not a builtin locale", hint));
        }
    }

    fn check_encoding(&self, name: &'static str, all: &mut Vec<ConfigProblem>) {
        let mut refuse = |text: String, hint: String| {
            let found = problem("encoding", &self.encoding, &text, &hint);
            if !all.contains(&found) {
                all.push(found);
            }
        };
        for (option, locale) in [("lc_collate", &self.lc_collate), ("lc_ctype", &self.lc_ctype)] {
            let (option, locale) =
                locale.as_ref().map_or(("locale", &self.locale), |l| (option, l));
            // SQL_ASCII converts nothing, so PostgreSQL allows it with every locale.
            if let Some(needed) = encoding::for_locale(locale)
                && ![needed, encoding::SQL_ASCII].contains(&name)
            {
                refuse(
                    format!("does not match {option} {locale:?}, which requires {needed}"),
                    format!("set encoding to {needed}, or {option} to C or a locale for {name}"),
                );
            }
        }
        if self.locale_provider == LocaleProvider::Icu && !encoding::is_supported_by_icu(name) {
            let hint = "choose another encoding or locale_provider";
            refuse("is not supported with provider icu".to_owned(), hint.to_owned());
        }
        if let Some(locale) = self.effective_builtin_locale()
            && locale != "C"
            && name != encoding::UTF8
        {
            refuse(
                format!("does not match builtin_locale {locale:?}, which requires UTF8"),
                "set encoding to UTF8, or builtin_locale to C".to_owned(),
            );
        }
    }
}

/// Checks the syntax of a locale name. A path is not allowed, since it would load a file.
fn is_locale_name(name: &str) -> bool {
    name.len() <= LOCALE_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.@=;".contains(c))
}

/// Appends the problems of the `initdb` options, and of the settings that depend on them.
pub(super) fn check_initdb(spec: &ClusterSpec, problems: &mut Vec<ConfigProblem>) {
    let options = &spec.initdb;
    if options.is_default() {
        return;
    }
    let own = options.problems();
    if !own.is_empty() {
        return problems.extend(own);
    }
    let segment_mb = options.wal_segment_bytes / MIB;
    for (key, value) in &spec.parameters {
        let is_limit = ["min_wal_size", "max_wal_size"].iter().any(|n| key.eq_ignore_ascii_case(n));
        if is_limit && megabytes(value).is_some_and(|mb| mb < (2 * segment_mb) as f64) {
            problems.push(ConfigProblem::new(
                format!("parameters.{key}"),
                format!("{value:?}"),
                format!("must be at least twice the WAL segment size of {segment_mb}MB"),
                format!("raise it to {}MB or more, or remove it", 2 * segment_mb),
            ));
        }
    }
    if options.keeps_utf8() {
        return;
    }
    // PostgreSQL converts a name in a statement to the server encoding, but not one at login.
    let roles = spec.roles.iter().enumerate().map(|(i, role)| ("role", i, &role.name));
    let databases = spec.databases.iter().enumerate().map(|(i, db)| ("database", i, &db.name));
    for (kind, i, name) in roles.chain(databases).filter(|(.., name)| !name.is_ascii()) {
        problems.push(ConfigProblem::new(
            format!("{kind}[#{}].name", i + 1),
            format!("{name:?}"),
            format!("must be ASCII in a cluster with encoding {}", options.encoding),
            "choose another name, or create it with SQL",
        ));
    }
}
