//! `[cluster.initdb]`: converts the `initdb` options from and to TOML.

use quorate_domain::spec::initdb::{InitdbOptions, LocaleProvider, server_encoding};
use toml::{Table, Value};

use crate::ConfigProblem;
use crate::parse::section::Section;

/// Reads the options. The domain validates their values.
pub(super) fn read(mut s: Section, found: &mut Vec<ConfigProblem>) -> InitdbOptions {
    let default = InitdbOptions::default();
    let providers = LocaleProvider::ALL.map(|provider| (provider.name(), provider));
    let encoding = s.text("encoding", "\"UTF8\"").unwrap_or(default.encoding);
    let options = InitdbOptions {
        encoding: server_encoding(&encoding).map_or(encoding, str::to_owned),
        locale: s.text("locale", "\"en_US.UTF-8\"").unwrap_or(default.locale),
        lc_collate: s.text("lc_collate", "\"C\""),
        lc_ctype: s.text("lc_ctype", "\"en_US.UTF-8\""),
        locale_provider: s.choice("locale_provider", &providers, default.locale_provider),
        icu_locale: s.text("icu_locale", "\"en-US\""),
        builtin_locale: s.text("builtin_locale", "\"C.UTF-8\""),
        data_checksums: s.flag("data_checksums", default.data_checksums),
        wal_segment_bytes: s.number_or(
            "wal_segment_bytes",
            0..=i64::MAX as u64,
            default.wal_segment_bytes,
        ),
    };
    s.finish(found);
    options
}

/// Converts the `initdb` options that differ from the defaults to a TOML table.
pub fn initdb_to_table(options: &InitdbOptions) -> Table {
    let defaults = InitdbOptions::default().entries();
    let chosen = options.entries().into_iter().filter(|entry| !defaults.contains(entry));
    let typed = |(name, text): (&str, String)| {
        let value = match name {
            "data_checksums" => Value::Boolean(options.data_checksums),
            "wal_segment_bytes" => format!("{}MB", options.wal_segment_bytes >> 20).into(),
            _ => text.into(),
        };
        (name.to_owned(), value)
    };
    chosen.map(typed).collect()
}

#[cfg(test)]
mod tests {
    use crate::{parse_cluster_definition, spec_to_document};

    #[test]
    fn options_are_read_validated_and_written_back() {
        let read = |lines: &str| {
            let text = format!("bootstrap_members = ['a']\n[initdb]\n{lines}");
            parse_cluster_definition(&"main".parse().unwrap(), &text)
        };
        assert!(!spec_to_document(&read("encoding = 'utf-8'").unwrap()).contains_key("initdb"));
        let all = "data_checksums = false\nencoding = \"LATIN1\"\nicu_locale = \"de\"\n\
                   lc_collate = \"POSIX\"\nlc_ctype = \"de_DE\"\nlocale = \"C\"\n\
                   locale_provider = \"icu\"\nwal_segment_bytes = \"64MB\"\n";
        let written = spec_to_document(&read(all).unwrap());
        assert_eq!(written["initdb"].as_table(), Some(&all.parse().unwrap()));
        for (lines, key) in [
            ("wal_segment_bytes = 64", "initdb.wal_segment_bytes"),
            ("encoding = 'LATIN1'", "initdb.encoding"),
            ("locale_provider = 'glibc'", "initdb.locale_provider"),
            ("checksums = false", "initdb.checksums"),
        ] {
            let problems = read(lines).unwrap_err();
            assert!(problems.len() == 1 && problems[0].key.ends_with(key), "{problems:?}");
        }
    }
}
