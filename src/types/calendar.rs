//! Conversions between Unix time and Gregorian dates in UTC. Nothing here reads a clock or a time
//! zone.
//!
//! `jiff` ends at the year 9999, but the arguments come from files and peers and may be anything.
//! The calendar repeats every 400 years, so whole cycles are split off first.

use jiff::SignedDuration;
use jiff::civil::Date;

const UNIX_EPOCH: Date = Date::constant(1970, 1, 1);
const YEARS_PER_CYCLE: u32 = 400;
const DAYS_PER_CYCLE: u32 = 146_097;

/// Converts days since 1970-01-01 to year, month and day.
pub fn date(days: u64) -> (u64, u64, u64) {
    let (cycles, days) = (days / u64::from(DAYS_PER_CYCLE), days % u64::from(DAYS_PER_CYCLE));
    let date = UNIX_EPOCH.saturating_add(SignedDuration::from_hours(days as i64 * 24));
    let year = cycles * u64::from(YEARS_PER_CYCLE) + date.year() as u64;
    (year, date.month() as u64, date.day() as u64)
}

/// Formats a Unix time in milliseconds to whole seconds: `2026-11-22 01:45:07Z`.
pub fn format_timestamp(unix_ms: u64) -> String {
    let (seconds, (year, month, day)) = (unix_ms / 1000, date(unix_ms / 86_400_000));
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}Z")
}

/// Converts a date to days since 1970-01-01. A month or day out of range carries over, as in
/// `timegm`: February 30 is a day in March.
pub fn days_since_1970(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = (year + (month - 1).div_euclid(12), (month - 1).rem_euclid(12) + 1);
    let cycles = year.div_euclid(YEARS_PER_CYCLE.into());
    let year = year.rem_euclid(YEARS_PER_CYCLE.into());
    let first = Date::new(year as i16, month as i8, 1).expect("year and month are in range");
    let days = first.duration_since(UNIX_EPOCH).as_hours() / 24;
    cycles * i64::from(DAYS_PER_CYCLE) + days + day - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_round_trip() {
        let mut before = (1969, 12, 31);
        for days in 0..200_000 {
            let (year, month, day) = date(days);
            let signed = |n: u64| i64::try_from(n).unwrap();
            assert_eq!(days_since_1970(signed(year), signed(month), signed(day)), signed(days));
            assert!((year, month, day) > before);
            before = (year, month, day);
        }
        assert_eq!((date(0), date(19_782)), ((1970, 1, 1), (2024, 2, 29)));
        assert_eq!(days_since_1970(1969, 12, 31), -1);
    }

    #[test]
    fn years_after_9999_are_supported() {
        assert_eq!(format_timestamp(253_402_300_799_999), "9999-12-31 23:59:59Z");
        assert_eq!(format_timestamp(253_402_300_800_000), "10000-01-01 00:00:00Z");
        assert_eq!(format_timestamp(u64::MAX), "584556019-04-03 14:25:51Z");
        assert_eq!(days_since_1970(10_000, 1, 1), 2_932_897);
    }

    #[test]
    fn months_and_days_out_of_range_carry_over() {
        assert_eq!(days_since_1970(2023, 2, 30), days_since_1970(2023, 3, 2));
        assert_eq!(days_since_1970(2023, 3, 0), days_since_1970(2023, 2, 28));
        assert_eq!(days_since_1970(2023, 13, 1), days_since_1970(2024, 1, 1));
        assert_eq!(days_since_1970(2023, 0, 1), days_since_1970(2022, 12, 1));
    }
}
