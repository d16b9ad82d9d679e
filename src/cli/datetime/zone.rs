//! Time zones on the command line: offsets, abbreviations and names from the system's database.

use std::collections::BTreeSet;

use jiff::civil::DateTime;
use jiff::fmt::strtime;
use jiff::tz::{self, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

/// Reasons why a time zone does not yield exactly one time.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("unknown time zone {0:?}: write an offset such as +01 or +05:30")]
    Unknown(String),
    #[error("the time zone {0} can mean {1}: write the offset instead")]
    Ambiguous(String, String),
    #[error(
        "this time occurs twice or never in {0} because of a daylight saving change: write the \
         UTC offset instead"
    )]
    ClockChange(String),
}

/// The instant at which the clocks of `zone` show `datetime`.
pub(super) fn resolve(
    zone: &str,
    datetime: DateTime,
    local: &TimeZone,
) -> Result<Timestamp, Error> {
    let unknown = || Error::Unknown(zone.to_owned());
    if zone.contains('/') {
        let named = TimeZone::get(zone).map_err(|_| unknown())?;
        let time = named.to_ambiguous_timestamp(datetime).unambiguous();
        return time.map_err(|_| Error::ClockChange(zone.to_owned()));
    }
    let offset = if ["Z", "UTC", "GMT"].iter().any(|utc| zone.eq_ignore_ascii_case(utc)) {
        Offset::UTC
    } else if zone.starts_with(['+', '-']) {
        let parse = |format| strtime::parse(format, zone).ok()?.offset();
        ["%z", "%:::z"].into_iter().find_map(parse).ok_or_else(unknown)?
    } else {
        abbreviation_offset(zone, datetime, local)?
    };
    offset.to_timestamp(datetime).map_err(|_| unknown())
}

/// Returns the offset of an abbreviation such as CET. For one with several meanings (IST, CST),
/// only the machine's own zone can decide.
fn abbreviation_offset(name: &str, datetime: DateTime, local: &TimeZone) -> Result<Offset, Error> {
    let unknown = || Error::Unknown(name.to_owned());
    let near = Offset::UTC.to_timestamp(datetime).map_err(|_| unknown())?;
    let offsets_in = |zone: &TimeZone| -> Vec<Offset> {
        // Other seasons count too, so that CET is understood in July.
        let times =
            [0, -120, 120].map(|days| near.checked_add(SignedDuration::from_hours(days * 24)));
        let all = times.into_iter().flatten().map(|time| zone.to_offset_info(time));
        let named = all.filter(|info| info.abbreviation().eq_ignore_ascii_case(name));
        named.map(|info| info.offset()).collect()
    };
    let mut offsets: BTreeSet<_> = offsets_in(local).into_iter().collect();
    if offsets.is_empty() {
        let zones = tz::db().available().filter_map(|zone| TimeZone::get(zone.as_str()).ok());
        offsets = zones.flat_map(|zone| offsets_in(&zone)).collect();
    }
    if offsets.len() > 1 {
        let all: Vec<_> = offsets.iter().map(ToString::to_string).collect();
        return Err(Error::Ambiguous(name.to_owned(), all.join(" or ")));
    }
    offsets.pop_first().ok_or_else(unknown)
}
