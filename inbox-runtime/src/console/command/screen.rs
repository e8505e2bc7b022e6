//! The output: tables for people, or one JSON object for programs. Nothing from a message reaches it unescaped.

use std::io::{IsTerminal as _, Write as _, stderr, stdin, stdout};

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets};
use serde_json::{Map, Value};

use crate::console::readable::{line, lines, steers};
use crate::console::sheet::{Cell, Sheet};

/// A column up to so wide is not wrapped.
const NARROW: u16 = 24;

pub(super) struct Screen {
    /// Gathers what is printed at the end; `None` for people.
    json: Option<Map<String, Value>>,
}

impl Screen {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            json: is_json.then(Map::new),
        }
    }

    /// For people only.
    pub(super) fn say(&self, text: &str) {
        if self.json.is_none() {
            write(format!("{}\n", lines(text)).as_bytes());
        }
    }

    /// For programs only.
    pub(super) fn value(&mut self, key: &str, value: impl Into<Value>) {
        if let Some(json) = &mut self.json {
            json.insert(key.to_owned(), value.into());
        }
    }

    pub(super) fn list(&mut self, key: &str, sheet: &Sheet) {
        self.value(
            key,
            Vec::from_iter(sheet.rows.iter().map(|row| object(sheet, row))),
        );
        let mut table = table();
        table.set_header(sheet.columns.iter().map(|column| column.to_uppercase()));
        table.add_rows(sheet.rows.iter().map(|row| row.iter().map(Cell::brief)));
        let widths = table.column_max_content_widths();
        for (number, column) in table.column_iter_mut().enumerate() {
            if sheet.is_numeric(number) {
                column.set_cell_alignment(CellAlignment::Right);
            }
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(
                widths[number].min(NARROW) + 2,
            )));
        }
        match sheet.rows.is_empty() {
            true => self.say(&format!("{}\n {}\n", sheet.title, sheet.when_empty)),
            false => self.say(&format!("{}\n{}\n", sheet.title, table.trim_fmt())),
        }
    }

    /// A sheet of one row, with a line for each column.
    pub(super) fn record(&mut self, key: &str, sheet: &Sheet) {
        for row in &sheet.rows {
            self.value(key, object(sheet, row));
            let mut table = table();
            table.add_rows(
                sheet
                    .columns
                    .iter()
                    .zip(row)
                    .map(|(column, cell)| [(*column).to_owned(), cell.shown()]),
            );
            self.say(&format!("{}\n{}\n", sheet.title, table.trim_fmt()));
        }
    }

    pub(super) fn finish(self) {
        let Some(json) = self.json else { return };
        // serde_json leaves DEL, C1 and the marks of direction as they are. They can only be in strings.
        let escaped = |character: char| match steers(character) && character != '\n' {
            true => format!("\\u{:04x}", u32::from(character)),
            false => character.to_string(),
        };
        write(
            String::from_iter(format!("{:#}\n", Value::Object(json)).chars().map(escaped))
                .as_bytes(),
        );
    }
}

fn table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if let Some((_, width)) = console::Term::stdout().size_checked() {
        table
            .set_width(width)
            .set_content_arrangement(ContentArrangement::Dynamic);
    }
    table
}

fn object(sheet: &Sheet, row: &[Cell]) -> Value {
    let keys = sheet.columns.iter().map(|column| column.replace(' ', "_"));
    keys.zip(row.iter().map(Cell::exact)).collect()
}

/// A reader that has gone (`| head`) is no error.
pub(super) fn write(bytes: &[u8]) {
    let _ = stdout().write_all(bytes).and_then(|()| stdout().flush());
}

pub(super) fn complain(text: &str) {
    let _ = writeln!(stderr(), "{}", line(text));
}

/// Asks the person at the terminal. A script has to say `--yes`.
pub(super) fn consents(what: &str) -> bool {
    if !stdin().is_terminal() {
        complain(&format!("This would {what}. Nothing was done: add --yes."));
        return false;
    }
    let _ = write!(stderr(), "This will {}. Go on? [y/N] ", line(what));
    let mut answer = String::new();
    let consents = stdin().read_line(&mut answer).is_ok()
        && matches!(&*answer.trim().to_lowercase(), "y" | "yes");
    if !consents {
        complain("Nothing was done.");
    }
    consents
}
