//! PostgreSQL's server encodings (manual, "Character Set Support").

pub(super) const UTF8: &str = "UTF8";
pub(super) const SQL_ASCII: &str = "SQL_ASCII";

/// Each server encoding, with its aliases and the C library's names for it. MULE_INTERNAL is left
/// out: it has no conversion to the UTF8 of Quorate's sessions.
const ENCODINGS: &[(&str, &[&str])] = &[
    (UTF8, &["UNICODE"]),
    (SQL_ASCII, &[]),
    ("LATIN1", &["ISO-8859-1"]),
    ("LATIN2", &["ISO-8859-2"]),
    ("LATIN3", &["ISO-8859-3"]),
    ("LATIN4", &["ISO-8859-4"]),
    ("LATIN5", &["ISO-8859-9"]),
    ("LATIN6", &["ISO-8859-10"]),
    ("LATIN7", &["ISO-8859-13"]),
    ("LATIN8", &["ISO-8859-14"]),
    ("LATIN9", &["ISO-8859-15"]),
    ("LATIN10", &["ISO-8859-16"]),
    ("ISO_8859_5", &[]),
    ("ISO_8859_6", &[]),
    ("ISO_8859_7", &[]),
    ("ISO_8859_8", &[]),
    ("EUC_CN", &["GB2312"]),
    ("EUC_JP", &[]),
    ("EUC_JIS_2004", &[]),
    ("EUC_KR", &[]),
    ("EUC_TW", &[]),
    ("KOI8R", &["KOI8"]),
    ("KOI8U", &[]),
    ("WIN866", &["CP866", "Windows866"]),
    ("WIN874", &["CP874", "Windows874"]),
    ("WIN1250", &["CP1250", "Windows1250"]),
    ("WIN1251", &["CP1251", "Windows1251"]),
    ("WIN1252", &["CP1252", "Windows1252"]),
    ("WIN1253", &["CP1253", "Windows1253"]),
    ("WIN1254", &["CP1254", "Windows1254"]),
    ("WIN1255", &["CP1255", "Windows1255"]),
    ("WIN1256", &["CP1256", "Windows1256"]),
    ("WIN1257", &["CP1257", "Windows1257"]),
    ("WIN1258", &["CP1258", "Windows1258"]),
];

pub(super) fn names() -> Vec<&'static str> {
    ENCODINGS.iter().map(|(name, _)| *name).collect()
}

/// Returns PostgreSQL's name for a server encoding. As in PostgreSQL, case and punctuation do not
/// matter.
pub fn server_encoding(text: &str) -> Option<&'static str> {
    let plain = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let wanted = plain(text);
    let found = ENCODINGS
        .iter()
        .find(|(name, aliases)| aliases.iter().chain([name]).any(|name| plain(name) == wanted));
    found.map(|(name, _)| *name)
}

/// Returns the encoding that a name such as `de_DE.UTF-8` implies. Without a suffix, only a host
/// that has the locale can tell.
pub(super) fn for_locale(locale: &str) -> Option<&'static str> {
    let (_, suffix) = locale.split_once('.')?;
    server_encoding(suffix.split_once('@').map_or(suffix, |(codeset, _)| codeset))
}

pub(super) fn is_supported_by_icu(encoding: &str) -> bool {
    ![SQL_ASCII, "EUC_JIS_2004", "LATIN10", "WIN874"].contains(&encoding)
}
