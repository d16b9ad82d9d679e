//! The flags of `hactl init` that choose the cluster's `initdb` options. They are named as in
//! `initdb`.

use clap::Args;
use quorate_domain::spec::ConfigProblem;
use quorate_domain::spec::initdb::{InitdbOptions, LocaleProvider, server_encoding};
use quorate_postgres::tools::initdb;

use crate::failure::Failure;
use crate::render::output;

#[derive(Debug, Clone, Args)]
pub(crate) struct InitdbArgs {
    /// Server encoding. Default: UTF8
    #[arg(long, value_name = "ENCODING")]
    encoding: Option<String>,
    /// Locale, which every database node must have. Default: C.UTF-8
    #[arg(long, value_name = "LOCALE")]
    locale: Option<String>,
    /// Locale for the sort order, if it differs from --locale
    #[arg(long, value_name = "LOCALE")]
    lc_collate: Option<String>,
    /// Locale for character classification, if it differs from --locale
    #[arg(long, value_name = "LOCALE")]
    lc_ctype: Option<String>,
    /// Provider of the default collation: libc (the default), icu or builtin
    #[arg(long, value_name = "PROVIDER", value_parser = parse_provider)]
    locale_provider: Option<LocaleProvider>,
    /// ICU locale, such as de-DE, for --locale-provider icu
    #[arg(long, value_name = "LOCALE")]
    icu_locale: Option<String>,
    /// Locale for --locale-provider builtin. Default: C.UTF-8
    #[arg(long, value_name = "LOCALE")]
    builtin_locale: Option<String>,
    /// Use data page checksums, which is the default
    #[arg(long, conflicts_with = "no_data_checksums")]
    data_checksums: bool,
    /// Do not use data page checksums
    #[arg(long)]
    no_data_checksums: bool,
    /// WAL segment size in megabytes: a power of two from 1 to 1024. Default: 16
    #[arg(long, value_name = "SIZE", value_parser = parse_megabytes)]
    wal_segsize: Option<u32>,
    /// Do not check that this host has the locale. Use it if this host is not a database node
    #[arg(long)]
    no_locale_check: bool,
}

fn parse_provider(text: &str) -> Result<LocaleProvider, &'static str> {
    let found = LocaleProvider::ALL.into_iter().find(|provider| provider.name() == text);
    found.ok_or("expected libc, icu or builtin")
}

fn parse_megabytes(text: &str) -> Result<u32, &'static str> {
    let number = text.strip_suffix("MB").unwrap_or(text);
    number.parse().map_err(|_| "expected a number of megabytes, such as 64")
}

/// Formats a problem with the name of the flag instead of that of the option.
fn with_flag(problem: ConfigProblem) -> ConfigProblem {
    let option =
        problem.key.trim_start_matches("initdb.").replace("wal_segment_bytes", "wal_segsize");
    ConfigProblem { key: format!("--{}", option.replace('_', "-")), ..problem }
}

impl InitdbArgs {
    pub(crate) fn options(&self) -> InitdbOptions {
        let default = InitdbOptions::default();
        let encoding = self.encoding.clone().unwrap_or(default.encoding);
        InitdbOptions {
            encoding: server_encoding(&encoding).map_or(encoding, str::to_owned),
            locale: self.locale.clone().unwrap_or(default.locale),
            lc_collate: self.lc_collate.clone(),
            lc_ctype: self.lc_ctype.clone(),
            locale_provider: self.locale_provider.unwrap_or(default.locale_provider),
            icu_locale: self.icu_locale.clone(),
            builtin_locale: self.builtin_locale.clone(),
            data_checksums: self.data_checksums || !self.no_data_checksums,
            wal_segment_bytes: self
                .wal_segsize
                .map_or(default.wal_segment_bytes, |megabytes| u64::from(megabytes) << 20),
        }
    }

    /// Fails if the flags contradict each other, or if this host's PostgreSQL cannot use them.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let options = self.options();
        let problems: Vec<String> =
            options.problems().into_iter().map(|found| with_flag(found).to_string()).collect();
        if !problems.is_empty() {
            return Err(Failure::Usage(problems.join("\n       ")));
        }
        if options.is_default() || self.no_locale_check {
            return Ok(());
        }
        // The caller may or may not run in an async runtime, which a new thread never does.
        let probe = || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
            runtime.block_on(initdb::find_host_problem(None, None, &options)).ok()
        };
        match std::thread::scope(|scope| scope.spawn(probe).join().ok().flatten()) {
            Some(None) => Ok(()),
            Some(Some(found)) => {
                let found = with_flag(found);
                Err(Failure::Usage(format!(
                    "on this host, {found} If this host is not a database node, add \
                     --no-locale-check. Nothing was written"
                )))
            }
            None => output::note(
                "Note: PostgreSQL cannot be run on this host, so the locale was not checked. \
                 `hanode check` does that on each node.",
            ),
        }
    }

    /// Returns the `[cluster.initdb]` section and an empty line, or nothing for the defaults.
    pub(crate) fn section(&self) -> String {
        let table = quorate_config::initdb_to_table(&self.options());
        if table.is_empty() {
            return String::new();
        }
        let lines: String = table.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        format!(
            "# These options cannot be changed once the cluster has data.\n[cluster.initdb]\n{lines}\n"
        )
    }
}
