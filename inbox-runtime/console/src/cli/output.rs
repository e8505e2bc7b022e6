//! Prints tables or one JSON object. Text from a message is always escaped.

use std::io::{self, IsTerminal as _, Write as _, stderr, stdin, stdout};

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Width, presets};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::format::{line, lines, needs_escape};
use crate::table::{Cell, Table};

/// Columns up to this width are wrapped only if the table does not fit otherwise.
const NARROW: u16 = 24;

pub(super) struct Output {
    /// Collects the JSON object that is printed at the end. `None` for text output.
    json: Option<Map<String, Value>>,
}

impl Output {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            json: is_json.then(Map::new),
        }
    }

    /// Prints a line, unless the output is JSON.
    pub(super) fn print(&self, text: &str) {
        if self.json.is_none() {
            write(format!("{}\n", lines(text)).as_bytes());
        }
    }

    /// Adds a key to the JSON output.
    pub(super) fn value(&mut self, key: &str, value: impl Serialize) {
        if let Some(json) = &mut self.json {
            json.insert(key.to_owned(), json!(value));
        }
    }

    /// Adds the fields of a struct to the JSON output.
    pub(super) fn fields(&mut self, value: impl Serialize) {
        if let Some(json) = &mut self.json
            && let Value::Object(fields) = json!(value)
        {
            json.extend(fields);
        }
    }

    /// Adds `entries` to the JSON output, or prints their table.
    pub(super) fn list(&mut self, key: &str, entries: impl Serialize, table: &Table) {
        self.value(key, entries);
        self.print(&list(table, terminal_width()));
    }

    /// Says after which id a list continues.
    pub(super) fn next_page(&mut self, next: Option<i64>) {
        self.value("next", next);
        match next {
            Some(0) => {
                self.print("There may be more. To page through all of them by id, add --after 0.")
            }
            Some(id) => self.print(&format!("For the next page, add --after {id}.")),
            None => {}
        }
    }

    /// Adds `entry` to the JSON output, or prints its table.
    pub(super) fn record(&mut self, key: &str, entry: impl Serialize, table: &Table) {
        self.value(key, entry);
        self.print(&record(table, terminal_width()));
    }

    pub(super) fn finish(self) {
        if let Some(json) = self.json {
            write(escape_json(&format!("{:#}\n", Value::Object(json))).as_bytes());
        }
    }
}

/// Escapes DEL, C1 controls and bidirectional marks, which `serde_json` does not. They can occur only inside strings.
pub(super) fn escape_json(json: &str) -> String {
    let escaped = |character: char| match needs_escape(character) && character != '\n' {
        true => format!("\\u{:04x}", u32::from(character)),
        false => character.to_string(),
    };
    json.chars().map(escaped).collect()
}

/// Renders a table, and wraps its widest columns to fit `width`.
pub(super) fn list(table: &Table, width: Option<u16>) -> String {
    if table.rows.is_empty() {
        return format!("{}\n {}\n", table.title, table.when_empty);
    }
    let mut grid = grid(width);
    grid.set_header(table.columns.iter().map(|column| column.to_uppercase()));
    grid.add_rows(table.rows.iter().map(|row| row.iter().map(Cell::truncated)));
    let widths = grid.column_max_content_widths();
    let padded = |content: u16, limit: u16| content.min(limit) + 2;
    let fits = |limit: &u16| {
        widths.iter().map(|it| padded(*it, *limit)).sum::<u16>() <= width.unwrap_or(u16::MAX)
    };
    let narrow = (1..=NARROW).rfind(fits).unwrap_or(NARROW);
    for (number, column) in grid.column_iter_mut().enumerate() {
        if table.is_numeric(number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        let min = Width::Fixed(padded(widths[number], narrow));
        column.set_constraint(ColumnConstraint::LowerBoundary(min));
    }
    format!("{}\n{}\n", table.title, grid.trim_fmt())
}

/// Renders a table of one row, with a line for each column.
pub(super) fn record(table: &Table, width: Option<u16>) -> String {
    let mut grid = grid(width);
    for (column, cell) in table.columns.iter().zip(table.rows.iter().flatten()) {
        grid.add_row([(*column).to_owned(), cell.to_text()]);
    }
    format!("{}\n{}\n", table.title, grid.trim_fmt())
}

pub(super) fn grid(width: Option<u16>) -> comfy_table::Table {
    let mut grid = comfy_table::Table::new();
    grid.load_style(presets::NOTHING);
    if let Some(width) = width {
        grid.set_width(width)
            .set_content_arrangement(ContentArrangement::Dynamic);
    }
    grid
}

pub(super) fn terminal_width() -> Option<u16> {
    Some(console::Term::stdout().size_checked()?.1)
}

/// Writes to stdout, and ignores a closed pipe (`| head`).
pub(super) fn write(bytes: &[u8]) {
    let _ = try_write(bytes);
}

pub(super) fn try_write(bytes: &[u8]) -> io::Result<()> {
    stdout().write_all(bytes).and_then(|()| stdout().flush())
}

pub(super) fn print_error(text: &str) {
    let _ = writeln!(stderr(), "{}", line(text));
}

/// Asks for confirmation on the terminal. A script must pass `--yes`.
pub(super) fn confirm(installation: &str, what: &str, warnings: &[String]) -> bool {
    let is_terminal = stdin().is_terminal();
    let verb = if is_terminal { "will" } else { "would" };
    print_error(&format!("Installation: {installation}"));
    print_error(&format!("This {verb} {what}."));
    warnings.iter().for_each(|it| print_error(it));
    if !is_terminal {
        print_error("Nothing was changed. Pass --yes to confirm.");
        return false;
    }
    let _ = write!(stderr(), "Continue? [y/N] ");
    let mut reply = String::new();
    let is_confirmed = stdin().read_line(&mut reply).is_ok()
        && matches!(&*reply.trim().to_lowercase(), "y" | "yes");
    if !is_confirmed {
        print_error("Nothing was changed.");
    }
    is_confirmed
}
