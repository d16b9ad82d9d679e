//! Draws the outage chart as SVG. The module is pure, so it can be tested in isolation.

use std::fmt::Write as _;

use crate::outcome::{FaultOutcome, OutcomeSummary, rows_lost, seconds, summary};

const WIDTH: f64 = 960.0;
const MARGIN: f64 = 16.0;
/// Height of one bar with its text.
const ROW_HEIGHT: f64 = 24.0;
/// Height of the heading above each fault's bars.
const HEADING_HEIGHT: f64 = 40.0;
/// Width of the name column.
const NAME_WIDTH: f64 = 160.0;
/// Width of the longest bar, leaving space for its label.
const MAX_BAR_WIDTH: f64 = 140.0;

/// Style sheet that follows the reader's light or dark color scheme and paints its own background.
const STYLE: &str = "\
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-weight: 600; font-size: 15px }
.ground { fill: #ffffff } .others { fill: #9aa4af } .own { fill: #0969da } .range { stroke: #1f2328 }
.harm { fill: #cf222e }
@media (prefers-color-scheme: dark) {
text { fill: #e6edf3 } .ground { fill: #0d1117 } .others { fill: #6e7681 } .own { fill: #4493f8 }
.range { stroke: #e6edf3 } .harm { fill: #ff7b72 } }";

/// Draws one panel per fault in two columns. Each subject has a bar for its median outage and a
/// line from the minimum to the maximum. `subjects` and `faults` are pairs of name and title.
pub fn svg(
    outcomes: &[FaultOutcome],
    subjects: &[(&str, &str)],
    faults: &[(&str, &str)],
) -> String {
    let measured = |name: &str| outcomes.iter().any(|o| o.subject == name);
    let subjects: Vec<_> = subjects.iter().filter(|(name, _)| measured(name)).collect();
    let longest = outcomes.iter().map(|o| o.outage_ms).fold(1.0, f64::max);
    let panel_height = HEADING_HEIGHT + ROW_HEIGHT * subjects.len() as f64;
    let height = 2.0 * MARGIN + panel_height * faults.len().div_ceil(2) as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\">\n\
         <title>How long clients cannot write, in seconds</title>\n<style>\n{STYLE}\n</style>\n\
         <rect class=\"ground\" width=\"{WIDTH}\" height=\"{height}\" rx=\"8\"/>\n"
    );
    for (n, (fault, title)) in faults.iter().enumerate() {
        let left = MARGIN + (n % 2) as f64 * WIDTH / 2.0;
        let top = MARGIN + (n / 2) as f64 * panel_height;
        text(&mut svg, "title", left, top + 18.0, title);
        for (row, (subject, name)) in subjects.iter().enumerate() {
            let middle = top + HEADING_HEIGHT + ROW_HEIGHT * row as f64;
            text(&mut svg, "", left, middle + 5.0, name);
            let class = if subject.starts_with("quorate") { "own" } else { "others" };
            let stats = summary(outcomes, subject, fault);
            bar(&mut svg, class, (left + NAME_WIDTH, middle), MAX_BAR_WIDTH / longest, &stats);
        }
    }
    svg + "</svg>\n"
}

/// Draws one bar and its label, starting at the given point. `scale` is the width of one
/// millisecond.
fn bar(
    svg: &mut String,
    class: &str,
    (left, middle): (f64, f64),
    scale: f64,
    stats: &OutcomeSummary,
) {
    let mut end = left;
    if stats.outages.count() > 0 {
        // Keep very short bars visible.
        let width = (stats.outages.median() * scale).max(2.0);
        let (from, to) = (left + stats.outages.min() * scale, left + stats.outages.max() * scale);
        let top = middle - 7.0;
        let _ = write!(
            svg,
            "<rect class=\"{class}\" x=\"{left:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"14\"/>\n\
             <path class=\"range\" d=\"M{from:.1} {middle:.1}H{to:.1}\"/>\n"
        );
        end = to.max(left + width);
    }
    let label = match stats.outages.count() {
        0 => stats.text(),
        _ => format!("{} s", seconds(stats.outages.median())),
    };
    text(svg, "", end + 6.0, middle + 5.0, &label);
    let problem = match (stats.lost, stats.two_writers_ms > 0.0) {
        (0, false) => return,
        (0, true) => "two writers".to_owned(),
        (lost, _) => rows_lost(lost),
    };
    text(svg, "harm", end + 12.0 + 7.0 * label.chars().count() as f64, middle + 5.0, &problem);
}

fn text(svg: &mut String, class: &str, x: f64, y: f64, text: &str) {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    let _ = writeln!(svg, "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>");
}
