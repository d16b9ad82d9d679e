//! Dates and times as psql, PostgreSQL's log and `date` print them.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::fmt::strtime;
use jiff::tz::TimeZone;

use super::zone;

/// Date formats, after the time of day and the zone have been taken out. The library checks that
/// a weekday matches its date.
const DATE_FORMATS: [&str; 10] = [
    "%Y-%m-%d",
    "%a %Y-%m-%d",
    "%d.%m.%Y",
    "%m/%d/%Y",
    "%d/%m/%Y",
    "%a %b %d %Y",
    "%a %d %b %Y",
    "%a, %d %b %Y",
    "%b %d %Y",
    "%d %b %Y",
];
const TIME_FORMATS: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S%.f %p", "%I:%M %p"];

/// Reasons why a text does not denote exactly one time.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("unrecognized date or time format")]
    Format,
    #[error("the time has no time zone: add one, such as UTC, +01 or Europe/Berlin")]
    NoZone,
    #[error("the time has two time zones, {0} and {1}: remove one")]
    TwoZones(String, String),
    #[error("the order of day and month is ambiguous: write {0} or {1}")]
    DayOrMonth(Date, Date),
    #[error(transparent)]
    Zone(#[from] zone::Error),
}

/// Parses a time. `default` is the zone of a text that names none; `local` decides between the
/// meanings of an abbreviation.
pub(super) fn parse(
    text: &str,
    default: Option<TimeZone>,
    local: &TimeZone,
) -> Result<Timestamp, Error> {
    if let Some(time) = parse_unix_time(text) {
        return Ok(time);
    }
    let fields = DateTimeFields::split(text);
    let datetime = parse_date(&fields.date_words.join(" "))?
        .to_datetime(parse_time(&fields.time_words.join(" "))?);
    match fields.zones[..] {
        [] => default.ok_or(Error::NoZone)?.to_timestamp(datetime).map_err(|_| Error::Format),
        [zone] => Ok(zone::resolve(zone, datetime, local)?),
        [one, other, ..] => Err(Error::TwoZones(one.to_owned(), other.to_owned())),
    }
}

/// Parses seconds since 1970, as printed by `date +%s` and by `%n` in `log_line_prefix`.
fn parse_unix_time(text: &str) -> Option<Timestamp> {
    // Without the @, a short number is more likely a duration that lacks its unit.
    let is_long = text.split('.').next().is_some_and(|seconds| seconds.len() == 10);
    let number = text.strip_prefix('@').or(is_long.then_some(text))?;
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let nanos = format!("{fraction:0<9}").get(..9).filter(|_| digits(fraction))?.parse().ok()?;
    Timestamp::new(seconds.parse().ok().filter(|_| digits(seconds))?, nanos).ok()
}

/// The words of a date and time string, sorted by kind, because the accepted formats differ mostly
/// in word order.
#[derive(Default)]
struct DateTimeFields<'a> {
    date_words: Vec<&'a str>,
    time_words: Vec<&'a str>,
    zones: Vec<&'a str>,
}

impl<'a> DateTimeFields<'a> {
    fn split(text: &'a str) -> Self {
        let mut fields = Self::default();
        for word in text.split_whitespace() {
            let is_name = |format| strtime::parse(format, word.trim_end_matches(',')).is_ok();
            if word.starts_with(|c: char| c.is_ascii_digit()) {
                fields.add_number(word);
            } else if is_name("%p") {
                fields.time_words.push(word);
            } else if is_name("%a") || is_name("%b") {
                fields.date_words.push(word);
            } else {
                fields.zones.push(word);
            }
        }
        fields
    }

    /// Parses one word of a timestamp argument and stores its parts. The word is a date, a time of
    /// day with or without a UTC offset, or both joined by `T`.
    fn add_number(&mut self, word: &'a str) {
        if !word.contains(':') {
            return self.date_words.push(word);
        }
        let clock = word.split_once(['T', 't']).map_or(word, |(date, clock)| {
            self.date_words.push(date);
            clock
        });
        let (clock, zone) = clock.split_at(clock.find(['+', '-', 'Z', 'z']).unwrap_or(clock.len()));
        self.time_words.push(clock);
        self.zones.extend((!zone.is_empty()).then_some(zone));
    }
}

fn parse_date(text: &str) -> Result<Date, Error> {
    let mut dates = DATE_FORMATS.iter().filter_map(|format| Date::strptime(format, text).ok());
    let first = dates.next().ok_or(Error::Format)?;
    match dates.find(|other| *other != first) {
        Some(other) => Err(Error::DayOrMonth(first, other)),
        None => Ok(first),
    }
}

fn parse_time(text: &str) -> Result<Time, Error> {
    // `date --iso-8601=ns` has a decimal comma.
    let text = if text.is_empty() { "00:00".to_owned() } else { text.replace(',', ".") };
    TIME_FORMATS.iter().find_map(|format| Time::strptime(format, &text).ok()).ok_or(Error::Format)
}
