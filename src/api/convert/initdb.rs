//! Converts the `initdb` options to and from protobuf.

use quorate_domain::spec::initdb::{InitdbOptions, LocaleProvider, server_encoding};
use quorate_pb::v1;

pub fn initdb(options: &InitdbOptions) -> v1::InitdbOptions {
    v1::InitdbOptions {
        encoding: options.encoding.clone(),
        locale: options.locale.clone(),
        lc_collate: options.lc_collate.clone().unwrap_or_default(),
        lc_ctype: options.lc_ctype.clone().unwrap_or_default(),
        locale_provider: options.locale_provider.name().to_owned(),
        icu_locale: options.icu_locale.clone().unwrap_or_default(),
        builtin_locale: options.builtin_locale.clone().unwrap_or_default(),
        data_checksums: Some(options.data_checksums),
        wal_segment_bytes: options.wal_segment_bytes,
    }
}

/// Parses requested options, in which an empty field means its default. An error names the field,
/// its value, and what is wrong.
pub(super) fn initdb_from(
    requested: v1::InitdbOptions,
) -> Result<InitdbOptions, (&'static str, String, &'static str)> {
    let default = InitdbOptions::default();
    let some = |text: String| (!text.is_empty()).then_some(text);
    let locale_provider = match some(requested.locale_provider) {
        None => default.locale_provider,
        Some(name) => LocaleProvider::ALL
            .into_iter()
            .find(|known| known.name() == name)
            .ok_or(("spec.initdb.locale_provider", name, "must be libc, icu or builtin"))?,
    };
    let encoding = some(requested.encoding).unwrap_or(default.encoding);
    Ok(InitdbOptions {
        encoding: server_encoding(&encoding).map_or(encoding, str::to_owned),
        locale: some(requested.locale).unwrap_or(default.locale),
        lc_collate: some(requested.lc_collate),
        lc_ctype: some(requested.lc_ctype),
        locale_provider,
        icu_locale: some(requested.icu_locale),
        builtin_locale: some(requested.builtin_locale),
        data_checksums: requested.data_checksums.unwrap_or(default.data_checksums),
        wal_segment_bytes: match requested.wal_segment_bytes {
            0 => default.wal_segment_bytes,
            bytes => bytes,
        },
    })
}
