//! Durations and sizes with units, such as `"4h"` and `"64MiB"`. The name of an option gives its
//! base unit.

const DAY_MS: u64 = 86_400_000;
const HOUR_MS: u64 = 3_600_000;
/// Duration units of files and of the command line, with their lengths in milliseconds.
pub const TIME_UNITS: &[(&str, u64)] =
    &[("ms", 1), ("s", 1000), ("m", 60_000), ("min", 60_000), ("h", HOUR_MS), ("d", DAY_MS)];
/// Size units accepted in the configuration, with their values in bytes. As in PostgreSQL, `MB` is
/// 1024 `kB`.
pub(crate) const SIZE_UNITS: &[(&str, u64)] = &[
    ("B", 1),
    ("kB", 1 << 10),
    ("KB", 1 << 10),
    ("KiB", 1 << 10),
    ("MB", 1 << 20),
    ("MiB", 1 << 20),
    ("GB", 1 << 30),
    ("GiB", 1 << 30),
    ("TB", 1 << 40),
    ("TiB", 1 << 40),
];
/// Maximum number of decimal places in a value with a unit. With three, `"1.000s"` could be meant
/// as a thousand seconds.
const DECIMALS_MAX: usize = 2;

/// The unit of a configuration option's value when it is given as a bare number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BaseUnit {
    /// Plural name of the unit, for error messages.
    pub(crate) name: &'static str,
    size: u64,
    units: &'static [(&'static str, u64)],
}

impl BaseUnit {
    /// Derives a configuration option's unit from its name; `None` for a plain number.
    pub(crate) fn from_option_name(key: &str) -> Option<Self> {
        key.split('_').find_map(|word| {
            let (name, size, units) = match word {
                "ms" => ("milliseconds", 1, TIME_UNITS),
                "hours" => ("hours", HOUR_MS, TIME_UNITS),
                "days" => ("days", DAY_MS, TIME_UNITS),
                "bytes" => ("bytes", 1, SIZE_UNITS),
                _ => return None,
            };
            Some(Self { name, size, units })
        })
    }

    /// Lists the units that a configuration option accepts, for error messages.
    pub(crate) fn units(&self) -> String {
        self.units.iter().map(|(unit, _)| *unit).collect::<Vec<_>>().join(", ")
    }

    /// Converts a value with a unit, such as `4h`, to the option's base unit. `None` unless the
    /// result is a whole number: nothing is rounded.
    pub(crate) fn convert(&self, text: &str) -> Option<u64> {
        let (number, unit) = split(text)?;
        let (_, size) = self.units.iter().find(|(name, _)| *name == unit)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let decimals =
            u32::try_from(fraction.len()).ok().filter(|_| fraction.len() <= DECIMALS_MAX)?;
        let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
        let amount = u128::from(digits) * u128::from(*size);
        let divisor = 10_u128.pow(decimals) * u128::from(self.size);
        amount.is_multiple_of(divisor).then(|| u64::try_from(amount / divisor).unwrap_or(u64::MAX))
    }
}

/// Splits a configuration value into a number and an optional unit. Returns `None` for other text,
/// which could be a misplaced password.
pub(crate) fn split(text: &str) -> Option<(&str, &str)> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.get(number.len()..)?;
    let number = number.trim_end();
    let is_number = number.starts_with(|c: char| c.is_ascii_digit())
        && number.chars().all(|c| c.is_ascii_digit() || matches!(c, '.' | ','));
    (is_number && unit.len() <= "seconds".len()).then_some((number, unit))
}

#[cfg(test)]
mod tests {
    use quorate_types::NodeName;

    use crate::ConfigProblem;
    use crate::parse::section::Section;

    fn read<T>(line: &str, get: impl FnOnce(&mut Section) -> T) -> (T, Vec<ConfigProblem>) {
        let mut section = Section::new("", line.parse().unwrap());
        let value = get(&mut section);
        let mut problems = Vec::new();
        section.finish(&mut problems);
        (value, problems)
    }

    #[test]
    fn units_are_converted_to_the_unit_of_the_option() {
        for (key, text, expected) in [
            ("slot_ttl_ms", "4h", 14_400_000),
            ("slot_ttl_ms", "4 h", 14_400_000),
            ("lag_ms_max", "1.5s", 1500),
            ("delay_ms", "10min", 600_000),
            ("sync_lag_bytes_max", "64MiB", 64 << 20),
            ("bytes_per_second_max", "1 GB", 1 << 30),
            ("every_hours", "2d", 48),
            ("keep_days", "48h", 2),
        ] {
            let result = read(&format!("{key} = {text:?}"), |s| s.number(key, 0..=1 << 40));
            assert_eq!(result, (Some(expected), Vec::new()), "{key} = {text}");
        }
    }

    #[test]
    fn a_hint_for_a_number_repeats_the_input_or_proposes_nothing() {
        for (key, value, proposed) in [
            ("id", "\"3\"", Some("use id = 3")),
            ("id", "3e3", Some("use id = 3000")),
            ("id", "\"3h\"", None),
            ("id", "1.5", None),
            ("id", "1.000", None),
            ("id", "\"0\"", None),
            ("ttl_ms", "\"4MB\"", None),
            ("ttl_ms", "\"1.000s\"", None),
            ("ttl_ms", "\"1,5s\"", None),
            ("ttl_ms", "\"-4s\"", None),
            ("ttl_ms", "\"99999999999999999d\"", None),
            ("ttl_ms", "\"hunter2\"", None),
            ("keep_days", "\"36h\"", None),
        ] {
            let (number, problems) = read(&format!("{key} = {value}"), |s| s.number(key, 1..=9999));
            let [problem] = problems.as_slice() else { panic!("{value}: {problems:?}") };
            let hint = Some(problem.hint.as_str()).filter(|hint| hint.contains('='));
            assert_eq!((number, hint), (None, proposed), "{value}");
            assert!(!problem.to_string().contains("hunter2"));
        }
    }

    #[test]
    fn hints_for_other_types_repeat_the_input() {
        let hint = |problems: Vec<ConfigProblem>| problems[0].hint.clone();
        for (value, expected) in [
            ("\"off\"", "use failsafe = false"),
            ("0", "use failsafe = false"),
            ("\"Yes\"", "use failsafe = true"),
            ("\"maybe\"", "use true or false, without quotes"),
        ] {
            let line = format!("failsafe = {value}");
            assert_eq!(hint(read(&line, |s| s.flag("failsafe", true)).1), expected);
        }
        let text = read("owner = 7", |s| s.text("owner", "\"app\""));
        assert_eq!(hint(text.1), "use owner = \"7\"");
        let name = read("name = \"DB1\"", |s| s.parsed::<NodeName>("name", "\"n1\""));
        assert_eq!(hint(name.1), "use name = \"db1\"");
        let list = read("hba = \"local all all peer\"", |s| s.texts("hba", "[\"host\"]"));
        assert_eq!(hint(list.1), "put the value in brackets: hba = [\"...\"]");
    }
}
