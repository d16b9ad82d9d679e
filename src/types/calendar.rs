//! Conversions between Unix time and Gregorian dates in UTC.
//!
//! Years start in March, so that the leap day is the last day of a year. An era of 400 years has
//! 146097 days.

/// Days from the start of the first era to 1970-01-01.
const DAYS_TO_1970: i64 = 719_468;
const DAYS_PER_ERA: i64 = 146_097;

/// Converts days since 1970-01-01 to year, month and day.
pub fn date(days: u64) -> (u64, u64, u64) {
    let shifted = days + DAYS_TO_1970.unsigned_abs();
    let (era, day_of_era) =
        (shifted / DAYS_PER_ERA.unsigned_abs(), shifted % DAYS_PER_ERA.unsigned_abs());
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

/// Formats a Unix time in milliseconds to whole seconds: `2026-11-22 01:45:07Z`.
pub fn format_timestamp(unix_ms: u64) -> String {
    let (seconds, (year, month, day)) = (unix_ms / 1000, date(unix_ms / 86_400_000));
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}Z")
}

/// Converts a date to days since 1970-01-01.
pub fn days_since_1970(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let (era, year_of_era) = (year.div_euclid(400), year.rem_euclid(400));
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * DAYS_PER_ERA + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year
        - DAYS_TO_1970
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
}
