//! Tables that fit the terminal. Optional columns are dropped before any word is broken.

use comfy_table::{Cell, CellAlignment, Color, ColumnConstraint, ContentArrangement, Table};

use crate::render::output;

/// Number of spaces between columns.
const GAP: usize = 2;
/// Minimum width, in characters, of a table column whose text wraps at word boundaries.
const PROSE_MIN: usize = 24;

/// Title and layout of a column.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    title: &'static str,
    /// Drop order of a table column: on a narrow terminal the column with the highest value is
    /// dropped first. 0 is never dropped.
    optional: u8,
    right: bool,
    prose: bool,
    shrinkable: bool,
}

impl Column {
    /// Creates a column that is always shown.
    pub(crate) const fn new(title: &'static str) -> Self {
        Self { title, optional: 0, right: false, prose: false, shrinkable: false }
    }

    /// Allows the column to be dropped on a narrow terminal, highest `order` first.
    pub(crate) const fn optional(self, order: u8) -> Self {
        Self { optional: order, ..self }
    }

    pub(crate) const fn title(&self) -> &'static str {
        self.title
    }

    /// Right-aligns the column.
    pub(crate) const fn right(self) -> Self {
        Self { right: true, ..self }
    }

    /// Allows a table column's text to wrap if even the required columns do not fit the terminal.
    pub(crate) const fn shrinkable(self) -> Self {
        Self { shrinkable: true, ..self }
    }

    /// Marks the column as prose, which wraps at word boundaries on a narrow terminal.
    pub(crate) const fn prose(self) -> Self {
        Self { prose: true, ..self }
    }
}

/// The text of a table cell, and the tone that selects its color.
#[derive(Debug, Clone)]
pub(crate) struct CellText {
    text: String,
    tone: Tone,
}

/// The status that a table cell conveys, such as good or bad, shown as a color if colors are
/// enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Good,
    Changing,
    Bad,
}

impl CellText {
    pub(crate) fn toned(text: impl Into<String>, tone: Tone) -> Self {
        Self { text: text.into(), tone }
    }

    fn width(&self) -> usize {
        self.text.chars().count()
    }
}

impl<T: Into<String>> From<T> for CellText {
    fn from(text: T) -> Self {
        Self { text: text.into(), tone: Tone::Plain }
    }
}

/// Width and color support of the output for which a table is rendered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Screen {
    /// Output width in characters; `None`, meaning unlimited, if the output is not a terminal.
    pub(crate) width: Option<usize>,
    pub(crate) colors: bool,
}

impl Screen {
    /// Returns the width and color support of standard output.
    pub(crate) fn stdout() -> Self {
        Self { width: output::terminal_width(&std::io::stdout()), colors: output::use_colors() }
    }
}

/// Renders a table without borders. Rows shorter than `columns` are padded with empty cells.
pub(crate) fn render(columns: &[Column], rows: &[Vec<CellText>], screen: Screen) -> String {
    let width_of = |i: usize| {
        let cells = rows.iter().filter_map(|r| r.get(i)).map(CellText::width);
        let content = cells.chain([columns[i].title.chars().count()]).max().unwrap_or(0);
        if columns[i].prose { content.min(PROSE_MIN) } else { content }
    };
    let mut shown: Vec<usize> = (0..columns.len()).collect();
    if let Some(limit) = screen.width {
        loop {
            let total_width: usize = shown.iter().map(|i| width_of(*i) + GAP).sum();
            let droppable = shown.iter().copied().filter(|i| columns[*i].optional > 0);
            match droppable.max_by_key(|i| columns[*i].optional) {
                Some(least) if total_width > limit + GAP => shown.retain(|i| *i != least),
                _ => break,
            }
        }
    }

    let total_width: usize = shown.iter().map(|i| width_of(*i) + GAP).sum();
    let squeeze = screen.width.is_some_and(|limit| total_width > limit + GAP);

    let mut table = Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    if let Some(limit) = screen.width {
        table.set_width(u16::try_from(limit).unwrap_or(u16::MAX));
    } else {
        table.set_content_arrangement(ContentArrangement::Disabled);
    }
    if screen.colors {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    table.set_header(shown.iter().map(|i| Cell::new(columns[*i].title)));
    for row in rows {
        table.add_row(shown.iter().map(|i| match row.get(*i) {
            Some(text) => cell(text, screen.colors),
            None => Cell::new(""),
        }));
    }
    for (at, i) in shown.iter().enumerate() {
        let last = at + 1 == shown.len();
        if let Some(column) = table.column_mut(at) {
            column.set_padding((0, if last { 0 } else { GAP as u16 }));
            if columns[*i].right {
                column.set_cell_alignment(CellAlignment::Right);
            }
            if !(columns[*i].prose || squeeze && columns[*i].shrinkable) {
                column.set_constraint(ColumnConstraint::ContentWidth);
            }
        }
    }
    table.lines().map(|l| l.trim_end().to_owned() + "\n").collect()
}

/// Colors text outside a table by the status that it conveys, such as good or bad.
pub(crate) fn toned(text: &str, tone: Tone, colors: bool) -> String {
    let color = match tone {
        _ if !colors => return text.to_owned(),
        Tone::Plain => return text.to_owned(),
        Tone::Good => 32,
        Tone::Changing => 33,
        Tone::Bad => 31,
    };
    format!("\x1b[{color}m{text}\x1b[0m")
}

fn cell(text: &CellText, colors: bool) -> Cell {
    let cell = Cell::new(&text.text);
    match text.tone {
        _ if !colors => cell,
        Tone::Plain => cell,
        Tone::Good => cell.fg(Color::Green),
        Tone::Changing => cell.fg(Color::Yellow),
        Tone::Bad => cell.fg(Color::Red),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 4] = [
        Column::new("NAME"),
        Column::new("ADDRESS").optional(1),
        Column::new("LAG").right(),
        Column::new("TEXT").prose(),
    ];

    fn rows() -> Vec<Vec<CellText>> {
        let row = |name: &str, lag: &str, text: &str| {
            vec![name.into(), "db-1.example.org:5432".into(), lag.into(), text.into()]
        };
        vec![row("alpha", "0 B", "all is well"), row("b", "16.0 MiB", "it was copied and waits")]
    }

    fn render_at_width(width: Option<usize>) -> String {
        render(&COLUMNS, &rows(), Screen { width, colors: false })
    }

    #[test]
    fn all_columns_are_shown_without_a_terminal() {
        assert_eq!(
            render_at_width(None),
            "NAME   ADDRESS                     LAG  TEXT\n\
             alpha  db-1.example.org:5432       0 B  all is well\n\
             b      db-1.example.org:5432  16.0 MiB  it was copied and waits\n"
        );
    }

    #[test]
    fn narrow_terminal_drops_columns_and_wraps_prose() {
        let text = render_at_width(Some(50));
        assert!(!text.contains("ADDRESS") && text.contains("it was copied and waits"), "{text}");
        let narrow = render_at_width(Some(32));
        assert!(narrow.lines().all(|l| l.chars().count() <= 32), "{narrow}");
        for word in ["alpha", "16.0 MiB", "copied", "waits"] {
            assert!(narrow.contains(word), "{word} is broken:\n{narrow}");
        }
    }

    #[test]
    fn colors_are_used_only_if_enabled() {
        let rows = vec![vec![CellText::toned("primary", Tone::Good)]];
        let render_with =
            |colors| render(&[Column::new("ROLE")], &rows, Screen { width: None, colors });
        assert!(render_with(true).contains('\x1b') && !render_with(false).contains('\x1b'));
    }
}
