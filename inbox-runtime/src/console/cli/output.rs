//! Prints tables or one JSON object. Text from a message is always escaped.

use std::io::{IsTerminal as _, Write as _, stderr, stdin, stdout};

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Width, presets};
use serde_json::{Map, Value};

use crate::console::format::{line, lines, needs_escape};
use crate::console::table::{Cell, Table};

/// Columns up to this width are not wrapped.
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
    pub(super) fn value(&mut self, key: &str, value: impl Into<Value>) {
        if let Some(json) = &mut self.json {
            json.insert(key.to_owned(), value.into());
        }
    }

    pub(super) fn list(&mut self, key: &str, table: &Table) {
        self.value(
            key,
            Vec::from_iter(table.rows.iter().map(|row| object(table, row))),
        );
        let mut grid = grid();
        grid.set_header(table.columns.iter().map(|column| column.to_uppercase()));
        grid.add_rows(table.rows.iter().map(|row| row.iter().map(Cell::truncated)));
        let widths = grid.column_max_content_widths();
        for (number, column) in grid.column_iter_mut().enumerate() {
            if table.is_numeric(number) {
                column.set_cell_alignment(CellAlignment::Right);
            }
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(
                widths[number].min(NARROW) + 2,
            )));
        }
        match table.rows.is_empty() {
            true => self.print(&format!("{}\n {}\n", table.title, table.when_empty)),
            false => self.print(&format!("{}\n{}\n", table.title, grid.trim_fmt())),
        }
    }

    /// Prints a table of one row, with a line for each column.
    pub(super) fn record(&mut self, key: &str, table: &Table) {
        for row in &table.rows {
            self.value(key, object(table, row));
            let mut grid = grid();
            grid.add_rows(
                table
                    .columns
                    .iter()
                    .zip(row)
                    .map(|(column, cell)| [(*column).to_owned(), cell.to_text()]),
            );
            self.print(&format!("{}\n{}\n", table.title, grid.trim_fmt()));
        }
    }

    pub(super) fn finish(self) {
        let Some(json) = self.json else { return };
        // serde_json does not escape DEL, C1 controls or bidirectional marks. These can occur only inside strings.
        let escaped = |character: char| match needs_escape(character) && character != '\n' {
            true => format!("\\u{:04x}", u32::from(character)),
            false => character.to_string(),
        };
        write(
            String::from_iter(format!("{:#}\n", Value::Object(json)).chars().map(escaped))
                .as_bytes(),
        );
    }
}

fn grid() -> comfy_table::Table {
    let mut grid = comfy_table::Table::new();
    grid.load_style(presets::NOTHING);
    if let Some((_, width)) = console::Term::stdout().size_checked() {
        grid.set_width(width)
            .set_content_arrangement(ContentArrangement::Dynamic);
    }
    grid
}

fn object(table: &Table, row: &[Cell]) -> Value {
    let keys = table.columns.iter().map(|column| column.replace(' ', "_"));
    keys.zip(row.iter().map(Cell::to_json)).collect()
}

/// Writes to stdout, and ignores a closed pipe (`| head`).
pub(super) fn write(bytes: &[u8]) {
    let _ = stdout().write_all(bytes).and_then(|()| stdout().flush());
}

pub(super) fn print_error(text: &str) {
    let _ = writeln!(stderr(), "{}", line(text));
}

/// Asks for confirmation on the terminal. A script must pass `--yes`.
pub(super) fn confirm(installation: &str, what: &str) -> bool {
    print_error(&format!("Installation: {installation}"));
    if !stdin().is_terminal() {
        print_error(&format!(
            "This would {what}. Nothing was changed. Pass --yes to confirm."
        ));
        return false;
    }
    let _ = write!(stderr(), "This will {}. Continue? [y/N] ", line(what));
    let mut reply = String::new();
    let is_confirmed = stdin().read_line(&mut reply).is_ok()
        && matches!(&*reply.trim().to_lowercase(), "y" | "yes");
    if !is_confirmed {
        print_error("Nothing was changed.");
    }
    is_confirmed
}
