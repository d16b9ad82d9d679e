//! Option table for `initdb`.

use super::DefaultValue::{Derived, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const INITDB: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "cluster.initdb",
    title: "[cluster.initdb]",
    summary: "How `initdb` creates the cluster's data. These options cannot be changed afterward, \
              and do not alter adopted or restored data. See \
              [Locale, encoding, checksums and WAL segment size](configuration.md#initdb-options).",
    options: &[
        option("encoding", Type::String, Value("\"UTF8\""), "Server encoding."),
        option(
            "locale",
            Type::String,
            Value("\"C.UTF-8\""),
            "Locale of the C library. It must be installed on every member's node.",
        ),
        option("lc_collate", Type::String, Derived("`locale`"), "Locale for the sort order."),
        option(
            "lc_ctype",
            Type::String,
            Derived("`locale`"),
            "Locale for character classification.",
        ),
        option(
            "locale_provider",
            Type::String,
            Value("\"libc\""),
            "Provider of the default collation: `\"libc\"`, `\"icu\"` (PostgreSQL 15 and later) or \
             `\"builtin\"` (17 and later).",
        ),
        option(
            "icu_locale",
            Type::String,
            Unset,
            "ICU locale, such as `\"de-DE\"`. Required with provider `\"icu\"`.",
        ),
        option(
            "builtin_locale",
            Type::String,
            Derived("`\"C.UTF-8\"`"),
            "Locale of provider `\"builtin\"`: `\"C\"`, `\"C.UTF-8\"` or `\"PG_UNICODE_FAST\"` \
             (PostgreSQL 18 and later).",
        ),
        option("data_checksums", Type::Boolean, Value("true"), "Use data page checksums."),
        option(
            "wal_segment_bytes",
            Type::Size,
            Value("\"16MB\""),
            "WAL segment size: a power of two from 1MB to 1GB.",
        ),
    ],
};
