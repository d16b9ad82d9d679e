use serde_json::{Value, json};

use super::*;
use crate::spec::{DatabaseSpec, diff_specs, validate_spec};
use crate::state::feature_level::FeatureLevel;

fn options(set: Value) -> InitdbOptions {
    serde_json::from_value(set).unwrap()
}

fn spec(set: Value) -> ClusterSpec {
    let members = ["a", "b", "c"].map(|name| name.parse().unwrap());
    ClusterSpec { initdb: options(set), ..ClusterSpec::new(members.into()) }
}

fn messages(spec: &ClusterSpec) -> Vec<String> {
    validate_spec(spec, 3).iter().map(ToString::to_string).collect()
}

#[test]
fn valid_combinations_are_accepted() {
    for set in [
        json!({}),
        json!({"encoding": "latin-1", "locale": "C"}),
        json!({"encoding": "LATIN9", "locale": "de_DE.iso885915@euro"}),
        json!({"encoding": "LATIN1", "locale": "de_DE"}),
        json!({"encoding": "LATIN1", "lc_collate": "C", "lc_ctype": "POSIX"}),
        json!({"encoding": "SQL_ASCII"}),
        json!({"locale_provider": "icu", "icu_locale": "de@collation=phonebook"}),
        json!({"locale_provider": "builtin"}),
        json!({"data_checksums": false, "wal_segment_bytes": 1 << 30}),
    ] {
        assert_eq!(messages(&spec(set.clone())), [""; 0], "{set}");
    }
}

#[test]
fn each_invalid_combination_has_one_message() {
    for (set, expected) in [
        (json!({"encoding": "SJIS"}), "initdb.encoding = \"SJIS\": is not a supported"),
        (json!({"encoding": "MULE_INTERNAL"}), "is not a supported"),
        (json!({"encoding": "LATIN1"}), "does not match locale \"C.UTF-8\", which requires UTF8"),
        (json!({"lc_ctype": "ru_RU.KOI8-R"}), "set encoding to KOI8R, or lc_ctype to C"),
        (json!({"locale": "/tmp/x"}), "initdb.locale = \"/tmp/x\": is not a valid locale name"),
        (json!({"lc_collate": "--help"}), "is not a valid locale name"),
        (json!({"locale": ""}), "is not a valid locale name"),
        (json!({"icu_locale": "de"}), "set locale_provider to icu"),
        (json!({"builtin_locale": "C"}), "set locale_provider to builtin"),
        (json!({"locale_provider": "icu"}), "initdb.icu_locale: is required"),
        (
            json!({"locale_provider": "icu", "icu_locale": "de", "encoding": "SQL_ASCII"}),
            "is not supported with provider icu",
        ),
        (json!({"locale_provider": "builtin", "builtin_locale": "de"}), "not a builtin locale"),
        (
            json!({"locale_provider": "builtin", "locale": "C", "encoding": "LATIN1"}),
            "does not match builtin_locale \"C.UTF-8\"",
        ),
        (json!({"wal_segment_bytes": 24 << 20}), "= 24MB: must be a power of two"),
        (json!({"wal_segment_bytes": 1024}), "= 1024: must be a power of two"),
        (json!({"wal_segment_bytes": 1_u64 << 31}), "must be a power of two"),
    ] {
        let found = messages(&spec(set.clone()));
        assert!(found.len() == 1 && found[0].contains(expected), "{set}: {found:?}");
    }
}

#[test]
fn wal_limits_must_hold_two_segments() {
    let refused = |segment_mb: u64, name: &str, value: &str| {
        let mut spec = spec(json!({"wal_segment_bytes": segment_mb << 20}));
        spec.parameters.insert(name.to_owned(), value.to_owned());
        messages(&spec).iter().any(|message| message.contains("twice the WAL segment size"))
    };
    assert!(refused(64, "min_wal_size", "80MB") && refused(64, "Min_WAL_Size", "127"));
    assert!(refused(1024, "max_wal_size", "1GB"));
    assert!(!refused(64, "min_wal_size", "128MB") && !refused(64, "work_mem", "1MB"));
    assert!(!refused(16, "min_wal_size", "4MB"), "adopted data may have smaller segments");
}

#[test]
fn declared_names_must_be_ascii_in_other_encodings() {
    let with_database = |set| {
        let database = DatabaseSpec { name: "büro".into(), owner: None, extensions: Vec::new() };
        messages(&ClusterSpec { databases: vec![database], ..spec(set) })
    };
    assert_eq!(with_database(json!({"locale": "C"})), [""; 0]);
    let found = with_database(json!({"locale": "C", "encoding": "LATIN1"}));
    assert!(found[0].starts_with("database[#1].name = \"büro\": must be ASCII"), "{found:?}");
}

#[test]
fn providers_need_their_major_version() {
    let first_major = |set: Value| {
        let options = options(set);
        (13..=18).find(|major| options.version_problem(*major).is_none())
    };
    assert_eq!(first_major(json!({"locale": "C"})), Some(13));
    assert_eq!(first_major(json!({"locale_provider": "icu", "icu_locale": "de"})), Some(15));
    assert_eq!(first_major(json!({"locale_provider": "builtin"})), Some(17));
    let fast = json!({"locale_provider": "builtin", "builtin_locale": "PG_UNICODE_FAST"});
    assert_eq!(options(fast.clone()).version_problem(17).unwrap().key, "initdb.builtin_locale");
    assert_eq!(first_major(fast), Some(18));
}

#[test]
fn only_other_options_than_the_defaults_are_stored_and_need_a_level() {
    let (plain, chosen) = (spec(json!({})), spec(json!({"data_checksums": false})));
    assert!(!serde_json::to_string(&plain).unwrap().contains("initdb"));
    assert_eq!(plain.required_level(), FeatureLevel::FIRST);
    assert_eq!(chosen.required_level(), FeatureLevel::THIRD);
    let changed: Vec<_> = diff_specs(&plain, &chosen).into_iter().map(|c| c.key).collect();
    assert_eq!(changed, ["initdb.data_checksums"]);
}
