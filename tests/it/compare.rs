//! Tests of how `make compare` evaluates and presents its measurements.

use std::time::{Duration, Instant};

use quorate_bench::outcome::{FaultOutcome, WrittenRow, split_brain_duration, table};

#[test]
#[allow(clippy::disallowed_methods)]
fn overlapping_writers_are_detected() {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let rows = |times: &[(u64, u64)]| -> Vec<WrittenRow> {
        times
            .iter()
            .map(|(begun, ended)| WrittenRow { id: 0, started: at(*begun), ended: at(*ended) })
            .collect()
    };
    for (a, b, ms, what) in [
        (&[(0, 1), (9, 10)][..], &[(20, 21), (30, 31)][..], 0, "consecutive writers"),
        (&[(0, 1), (9, 25)][..], &[(20, 21), (30, 31)][..], 0, "the last row was in flight"),
        (&[(0, 1), (29, 30)][..], &[(20, 21), (40, 41)][..], 8, "the old primary keeps writing"),
        (&[(0, 1), (90, 91)][..], &[(20, 21), (40, 41)][..], 19, "the old primary resumes writing"),
        (&[(0, 1), (90, 91)][..], &[][..], 0, "a single writer"),
    ] {
        let servers = [rows(a), rows(b), Vec::new()];
        assert_eq!(split_brain_duration(&servers), Duration::from_millis(ms), "{what}");
    }
}

fn outcome(subject: &str, fault: &str, outage_ms: f64) -> FaultOutcome {
    let (subject, fault) = (subject.to_owned(), fault.to_owned());
    FaultOutcome { subject, fault, outage_ms, acknowledged: 100, ..FaultOutcome::default() }
}

const SUBJECTS: [(&str, &str); 3] = [("a", "A & B"), ("c", "C"), ("d", "never measured")];
const FAULTS: [(&str, &str); 2] = [("x", "crash"), ("y", "cut")];

fn outcomes() -> Vec<FaultOutcome> {
    vec![
        outcome("a", "x", 300.0),
        outcome("a", "x", 260.0),
        outcome("a", "x", 400.0),
        outcome("a", "y", 1_000.0),
        FaultOutcome { lost: 7, two_writers_ms: 4_900.0, ..outcome("c", "x", 26_040.0) },
        FaultOutcome { failed: Some("no primary".to_owned()), ..outcome("c", "y", 0.0) },
    ]
}

#[test]
fn table_shows_medians_ranges_and_data_loss() {
    let expected = "\
| | crash | cut |
|---|---|---|
| A & B | 0.30 s (0.26 to 0.40) | 1.00 s |
| C | 26.0 s<br>**7 rows lost, two writers for 4.90 s** | did not come back |
";
    assert_eq!(table(&outcomes(), &SUBJECTS, &FAULTS), expected);
}

#[test]
fn plot_shows_the_same_figures_as_text() {
    let svg = quorate_bench::plot::svg(&outcomes(), &SUBJECTS, &FAULTS);
    for text in ["A &amp; B", "0.30 s", "26.0 s", "7 rows lost", "did not come back"] {
        assert!(svg.contains(&format!(">{text}</text>")), "{text}: {svg}");
    }
    assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
}
