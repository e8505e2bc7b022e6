//! A table of values that can be rendered as text or HTML.

use std::time::{Duration, SystemTime};

use super::format;

/// Longer cells are truncated in lists.
const MAX_TEXT_CHARS: usize = 200;

pub(super) struct Table {
    pub(super) title: &'static str,
    /// Empty if there are no rows.
    pub(super) columns: Vec<&'static str>,
    pub(super) rows: Vec<Vec<Cell>>,
    /// The text to show if there are no rows.
    pub(super) when_empty: &'static str,
}

impl Table {
    /// Takes each cell together with the name of its column.
    pub(super) fn new<const N: usize>(
        title: &'static str,
        when_empty: &'static str,
        rows: impl IntoIterator<Item = [(&'static str, Cell); N]>,
    ) -> Self {
        let (mut columns, mut cells) = (Vec::new(), Vec::new());
        for row in rows {
            let (names, values) = row.into_iter().unzip();
            columns = names;
            cells.push(values);
        }
        Self {
            title,
            columns,
            rows: cells,
            when_empty,
        }
    }

    /// Removes a column if all of its cells are empty.
    pub(super) fn without_empty(self, column: &str) -> Self {
        match self.columns.iter().position(|name| *name == column) {
            Some(index) if !self.is_used(index) => self.without(column),
            _ => self,
        }
    }

    /// Removes a column.
    pub(super) fn without(mut self, column: &str) -> Self {
        if let Some(index) = self.columns.iter().position(|name| *name == column) {
            self.columns.remove(index);
            for row in &mut self.rows {
                row.remove(index);
            }
        }
        self
    }

    pub(super) fn without_empty_columns(self) -> Self {
        let columns = self.columns.clone();
        columns.into_iter().fold(self, Self::without_empty)
    }

    pub(super) fn is_used(&self, column: usize) -> bool {
        let mut cells = self.rows.iter().map(|row| &row[column]);
        cells.any(|cell| !matches!(cell, Cell::Empty))
    }

    /// Returns `true` if a column should be right-aligned.
    pub(super) fn is_numeric(&self, column: usize) -> bool {
        let is_numeric = |row: &Vec<Cell>| {
            matches!(
                row[column],
                Cell::Number(_)
                    | Cell::Count(_)
                    | Cell::Rate(_)
                    | Cell::Bytes(_)
                    | Cell::Span(_)
                    | Cell::Figure(_)
            )
        };
        self.rows.iter().any(is_numeric)
    }
}

pub(super) enum Cell {
    Empty,
    /// An id that can be passed to an action.
    Id(i64),
    Text(String),
    /// Text that is never truncated, because it may end with a remedy.
    Whole(String),
    /// The name of a state, and whether the state is healthy.
    State(String, bool),
    Number(u64),
    /// A count that is capped at 100,000.
    Count(u64),
    /// A number that is already formatted, or a word in its place.
    Figure(String),
    Rate(f64),
    Bytes(u64),
    Span(Duration),
    Time(SystemTime),
}

impl From<Option<&String>> for Cell {
    fn from(text: Option<&String>) -> Self {
        text.map_or(Self::Empty, Self::text)
    }
}

impl Cell {
    /// Shows a variant of a `#[non_exhaustive]` enum that this crate has no wording for.
    pub(super) fn debug(value: impl std::fmt::Debug) -> Self {
        Self::text(format!("{value:?}"))
    }

    pub(super) fn state(name: impl Into<String>, is_healthy: bool) -> Self {
        Self::State(name.into(), is_healthy)
    }

    pub(super) fn text(text: impl Into<String>) -> Self {
        Some(text.into())
            .filter(|text| !text.is_empty())
            .map_or(Self::Empty, Self::Text)
    }

    /// Returns the whole value as one line of text.
    pub(super) fn to_text(&self) -> String {
        match self {
            Self::Empty => "-".to_owned(),
            Self::Id(id) => id.to_string(),
            Self::Text(text) | Self::Whole(text) | Self::Figure(text) => format::line(text),
            Self::State(word, _) => word.clone(),
            Self::Count(count @ inbox_runtime::admin::OutboxSize::MAX_COUNT..) => {
                format!("{}+", format::number(*count))
            }
            Self::Number(number) | Self::Count(number) => format::number(*number),
            Self::Rate(rate) => format!("{rate:.1}"),
            Self::Bytes(bytes) => format::bytes(*bytes),
            Self::Span(time) => format::span(*time),
            Self::Time(time) => match time.elapsed() {
                Ok(ago) => format!("{} ago", format::span(ago)),
                Err(ahead) => format!("in {}", format::span(ahead.duration())),
            },
        }
    }

    /// Returns the text, truncated for a list.
    pub(super) fn truncated(&self) -> String {
        let mut shown = self.to_text();
        if !matches!(self, Self::Whole(_))
            && let Some((end, _)) = shown.char_indices().nth(MAX_TEXT_CHARS)
        {
            shown.replace_range(end.., "…");
        }
        shown
    }
}
