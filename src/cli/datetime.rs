//! The parser for times and durations on the command line.

mod absolute;
mod zone;

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo};
use quorate_config::TIME_UNITS;
use quorate_host::clock::{BootClock, Clock as _};

const DAY_MS: u64 = 86_400_000;

/// Parses a whole number with one of `units` into milliseconds, without an upper bound. All
/// durations on the command line go through this function. An empty string in `units` allows a bare
/// number, meaning seconds.
pub(super) fn parse_duration_ms(text: &str, units: &[&str]) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.get(digits.len()..).unwrap_or_default();
    let named = if unit.is_empty() { "s" } else { unit };
    let size = TIME_UNITS.iter().find(|(name, _)| *name == named).filter(|_| units.contains(&unit));
    let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    match size {
        // Saturate on overflow; the caller's upper bound then rejects the value.
        Some((_, ms)) if plain => Ok(digits.parse::<u64>().unwrap_or(u64::MAX).saturating_mul(*ms)),
        _ => {
            let listed: Vec<_> = units.iter().copied().filter(|u| !u.is_empty()).collect();
            let (last, others) = listed.split_last().unwrap_or((&"s", &[]));
            Err(format!("expected a whole number with the unit {} or {last}", others.join(", ")))
        }
    }
}

/// Parses a duration such as `90s`, `15m`, `2h` or `1d`. It must be nonzero and at most a year.
pub(super) fn parse_long_duration(text: &str) -> Result<Duration, String> {
    match parse_duration_ms(text, &["s", "m", "min", "h", "d"])? {
        ms if ms > 0 && ms <= 366 * DAY_MS => Ok(Duration::from_millis(ms)),
        _ => Err("must be between 1s and 366d".to_owned()),
    }
}

/// A time in microseconds since 1970, which is PostgreSQL's precision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnixMicros(pub(super) u64);

/// A time in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnixMillis(pub(super) u64);

/// The purpose of a time argument, which determines the parts that may be omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimePurpose {
    /// The time is a recovery target: its zone is required, and `10m` means ten minutes ago.
    Target,
    /// The time is the start of a scheduled action: its zone is required, and so is the sign of
    /// `+2h`.
    Schedule,
    /// The time is the start of a listing of events or log lines: the default zone is UTC, and
    /// `10m` means ten minutes ago.
    Filter,
}

/// Parses the target time of a point-in-time recovery.
pub(super) fn parse_recovery_time(text: &str) -> Result<UnixMicros, String> {
    parse_now(text, TimePurpose::Target)
}

/// Parses the time of a scheduled action, to milliseconds since 1970.
pub(super) fn parse_schedule_time(text: &str) -> Result<u64, String> {
    parse_now(text, TimePurpose::Schedule).map(|time| time.0 / 1000)
}

/// Parses the start time of an operation. `now`, as in `patronictl`, gives 0: not scheduled.
pub(super) fn parse_start_time(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("now") { Ok(0) } else { parse_schedule_time(text) }
}

/// Parses the time from which events or log lines are shown.
pub(super) fn parse_since(text: &str) -> Result<UnixMillis, String> {
    parse_now(text, TimePurpose::Filter).map(|time| UnixMillis(time.0 / 1000))
}

fn parse_now(text: &str, purpose: TimePurpose) -> Result<UnixMicros, String> {
    let now = UnixMicros(BootClock.wall().0.saturating_mul(1000));
    parse(text, purpose, now, &TimeZone::system())
}

fn parse(
    text: &str,
    purpose: TimePurpose,
    now: UnixMicros,
    local: &TimeZone,
) -> Result<UnixMicros, String> {
    let text = text.trim();
    if let Some(time) = parse_relative(text, purpose, now) {
        return time;
    }
    let default = (purpose == TimePurpose::Filter).then_some(TimeZone::UTC);
    match absolute::parse(text, default, local) {
        Ok(time) => u64::try_from(time.as_microsecond())
            .map(UnixMicros)
            .map_err(|_| "the time is before 1970: write the year with four digits".to_owned()),
        Err(absolute::Error::Format) => {
            let relative = if purpose == TimePurpose::Schedule { "+2h" } else { "-10m" };
            Err(format!(
                "expected a valid time such as \"2026-11-23 02:00:00.123456+01\", \
                 \"2026-11-23 01:00:00 UTC\" or the output of date, or a relative time such as {relative}"
            ))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Parses `now`, `+2h`, `-1h30m`, `10 minutes ago` and `10m`; `None` for any other form.
fn parse_relative(
    text: &str,
    purpose: TimePurpose,
    now: UnixMicros,
) -> Option<Result<UnixMicros, String>> {
    if text.eq_ignore_ascii_case("now") {
        return Some(Ok(now));
    }
    let ahead = text.starts_with('+');
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let micros = match parse_duration_ms(unsigned, &["ms", "s", "m", "min", "h", "d"]) {
        Ok(ms) => ms.saturating_mul(1000),
        // The library would read a time of day as a duration.
        Err(_) if text.contains(':') => return None,
        Err(_) => {
            let span: Span = text.parse().ok()?;
            let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
            u64::try_from(duration.as_micros().unsigned_abs()).ok()?
        }
    };
    Some(match (purpose, ahead) {
        (TimePurpose::Schedule, true) if micros == 0 || micros > 366 * DAY_MS * 1000 => {
            Err("must be between 1s and 366d".to_owned())
        }
        (TimePurpose::Schedule, true) => Ok(UnixMicros(now.0.saturating_add(micros))),
        (TimePurpose::Schedule, false) => {
            Err("the time is in the past: write +2h for two hours from now".to_owned())
        }
        (_, true) => Err("the time is in the future: write -2h for two hours ago".to_owned()),
        (_, false) => Ok(UnixMicros(now.0.saturating_sub(micros))),
    })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    const NOW: UnixMicros = UnixMicros(1_800_000_000_000_000);
    const PURPOSES: [TimePurpose; 3] =
        [TimePurpose::Target, TimePurpose::Schedule, TimePurpose::Filter];

    fn utc(text: &str, purpose: TimePurpose, local: &str) -> Result<String, String> {
        let UnixMicros(time) = parse(text, purpose, NOW, &TimeZone::get(local).unwrap())?;
        Ok(Timestamp::from_microsecond(time.try_into().unwrap()).unwrap().to_string())
    }

    #[test]
    fn parses_psql_server_log_and_date_formats() {
        let fractional = [
            "2026-12-26T06:07:43.509463Z",
            "2026-12-26 06:07:43.509463+00",
            "2026-12-26 06:07:43.509463 +00",
            "2026-12-26 11:37:43.509463+05:30",
            "2026-12-26 07:07:43.509463+0100",
            "2026-12-25 22:07:43.509463-08",
            "2026-12-26 06:07:43.509463 UTC",
            "2026-12-26 07:07:43.509463 CET",
            "2026-12-26 01:07:43.509463 EST",
            "2026-12-26 07:07:43.509463 Europe/Berlin",
            "2026-12-26T07:07:43,509463999+01:00",
            "12/26/2026 07:07:43.509463 CET",
            "26/12/2026 07:07:43.509463 CET",
            "26.12.2026 07:07:43.509463 CET",
            "Sat Dec 26 07:07:43.509463 2026 CET",
            "Sat 26 Dec 10:07:43.509463 2026 +04",
            "@1798265263.509463",
            " 1798265263.509463\n",
        ];
        let whole = [
            "2026-12-26t06:07:00z",
            "2026-12-26 07:37+01:30",
            "Sat Dec 26 06:07:00 UTC 2026",
            "Sat Dec 26 03:07:00 -03 2026",
            "Sat Dec 26 03:07:00 PM JST 2026",
            "Sat 26 Dec 06:07:00 GMT 2026",
            "Sat 26 Dec 2026 06:07:00 AM UTC",
            "Sat 26 Dec 2026 17:07:00 AEDT",
            "Sat, 26 Dec 2026 07:07:00 +0100",
            "Sat 2026-12-26 06:07:00 UTC",
        ];
        for (texts, expected) in [(&fractional[..], "43.509463"), (&whole[..], "00")] {
            for (text, purpose) in texts.iter().flat_map(|text| PURPOSES.map(|p| (text, p))) {
                let expected = format!("2026-12-26T06:07:{expected}Z");
                assert_eq!(utc(text, purpose, "UTC"), Ok(expected), "{text}");
            }
        }
        let padded = utc("Sun Dec  6 06:07:00 UTC 2026", TimePurpose::Target, "UTC");
        assert_eq!(padded.unwrap(), "2026-12-06T06:07:00Z");
    }

    #[test]
    fn parses_date_output_in_every_zone() {
        let formats = [None, Some("-R"), Some("-Ins"), Some("--rfc-3339=ns"), Some("+%s")];
        for zone in ["UTC", "Asia/Kolkata", "America/Chicago", "Asia/Kathmandu", "Europe/Dublin"] {
            // The second one is within the hour that Europe repeats in October.
            for (seconds, format) in
                [1_798_265_263, 1_792_891_800].iter().flat_map(|s| formats.map(|f| (s, f)))
            {
                let mut date = std::process::Command::new("date");
                date.env("TZ", zone).env("LC_ALL", "C").arg(format!("-d@{seconds}")).args(format);
                let text = String::from_utf8(date.output().unwrap().stdout).unwrap();
                let time = parse(&text, TimePurpose::Target, NOW, &TimeZone::get(zone).unwrap());
                assert_eq!(time, Ok(UnixMicros(seconds * 1_000_000)), "{text} in {zone}");
            }
        }
    }

    #[test]
    fn ambiguous_times_are_refused() {
        for (text, hint) in [
            ("2026-12-26 06:07:43", "no time zone"),
            ("2026-12-26 06:07:43 IST", "+05:30"),
            ("2026-12-26 06:07:43 XYZT", "unknown time zone"),
            ("2026-12-26 06:07:43 UTC+1", "unknown time zone"),
            ("2026-12-26 06:07:43+01 UTC", "two time zones"),
            ("2026-10-25 02:30:00 Europe/Berlin", "twice"),
            ("2026-03-29 02:30:00 Europe/Berlin", "twice"),
            ("01/02/2026 06:07:43 UTC", "2026-01-02 or 2026-02-01"),
            ("+2h", "-2h"),
        ] {
            let error = utc(text, TimePurpose::Target, "UTC").unwrap_err();
            assert!(error.contains(hint), "{text}: {error}");
        }
        let local = utc("2026-12-26 11:37:43 IST", TimePurpose::Target, "Asia/Kolkata");
        assert_eq!(local.unwrap(), "2026-12-26T06:07:43Z");
    }

    #[test]
    fn listings_default_to_utc() {
        let filter = |text| utc(text, TimePurpose::Filter, "Asia/Tokyo").unwrap();
        assert_eq!(filter("2026-11-22"), "2026-11-22T00:00:00Z");
        assert_eq!(filter("2026-11-22 13:45"), "2026-11-22T13:45:00Z");
        assert_eq!(filter("99999999999999999999d"), "1970-01-01T00:00:00Z");
    }

    #[test]
    fn relative_times() {
        let at = |text, purpose| parse(text, purpose, NOW, &TimeZone::UTC);
        for text in ["90m", "-90m", "-1h30m", "90 minutes ago", "1.5h"] {
            for purpose in [TimePurpose::Target, TimePurpose::Filter] {
                assert_eq!(at(text, purpose), Ok(UnixMicros(NOW.0 - 5_400_000_000)), "{text}");
            }
            assert!(at(text, TimePurpose::Schedule).is_err(), "{text}");
        }
        assert_eq!(at("+90s", TimePurpose::Schedule), Ok(UnixMicros(NOW.0 + 90_000_000)));
        assert_eq!(at("now", TimePurpose::Target), Ok(NOW));
    }

    #[test]
    fn invalid_times_are_refused() {
        for text in [
            "",
            "m",
            "5",
            "5y",
            "+",
            "+0s",
            "+2",
            "12:30:00",
            "ä",
            "2026-11-00T00:00Z",
            "2026-02-29T00:00Z",
            "2026-13-01T00:00Z",
            "2026-11-23T24:00Z",
            "2026-11-23T02:00:00:00Z",
            "2026-11-23T02:00:00.x+01",
            "2026-11-23T02:00:00.123x",
            "2026-11-23T02:00+1:00",
            "2026-11-23T02:00+01:60",
            "2026-11-23-01",
            "26-11-23 02:00Z",
            "1960-01-01T00:00Z",
            "Mon Dec 26 06:07:00 UTC 2026",
        ] {
            for purpose in PURPOSES {
                assert!(utc(text, purpose, "UTC").is_err(), "{text}");
            }
        }
    }

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(parse_long_duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(
            parse_long_duration("99999999999999999999d"),
            Err("must be between 1s and 366d".to_owned())
        );
        assert_eq!(parse_duration_ms("7ms", &["ms", ""]), Ok(7));
        assert_eq!(parse_duration_ms("7", &["ms", ""]), Ok(7000));
        let error = parse_duration_ms("7h", &["ms", "", "s"]).unwrap_err();
        assert_eq!(error, "expected a whole number with the unit ms or s");
        assert_eq!(parse_long_duration("2h"), Ok(Duration::from_secs(7200)));
        for text in ["", "1", "0s", "400d", "1.5h", "-1h", "+1h", "h", "1ä"] {
            assert!(parse_long_duration(text).is_err(), "{text}");
        }
    }
}
