//! The HTML components of the views. maud escapes every value.

use maud::{DOCTYPE, Markup, html};

use super::request::PageRequest;
use crate::console::table::{Cell, Table};

const VIEWS: [(&str, &str); 4] = [
    ("overview", "Overview"),
    ("dead-letters", "Dead letters"),
    ("waiting", "Waiting"),
    ("outbox", "Outbox"),
];

/// Renders a whole page. If `is_live` is set, a script refreshes its content.
pub(super) fn frame(
    request: &PageRequest<'_>,
    title: &str,
    is_live: bool,
    content: &Markup,
) -> Markup {
    let current = request.params.get("view").unwrap_or("overview");
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · inbox" }
                link rel="stylesheet" href="?view=style";
                script src="?view=script" defer {}
            }
            body {
                a.skip href="#content" { "Skip to content" }
                header {
                    strong { "inbox" }
                    nav {
                        @for (view, name) in VIEWS {
                            a href={ "?view=" (view) } aria-current=[(view == current).then_some("page")] { (name) }
                        }
                    }
                    @if request.token.is_none() { span.note { "read only" } }
                }
                p #stale .banner .bad role="alert" hidden {
                    "This page is out of date, because the server or its database is not responding."
                }
                main #content data-live[is_live] { (content) }
            }
        }
    }
}

pub(super) fn cell(cell: &Cell, text: &str) -> Markup {
    html! {
        @match cell {
            Cell::Empty => span.note { (text) },
            Cell::State(_, is_good) => span.state.good[*is_good].bad[!is_good] { (text) },
            Cell::Time(_) => time title=[cell.to_json().as_str()] { (text) },
            _ => (text),
        }
    }
}

/// Renders a table. Ids in the `letters` column link to dead letters, and `last` renders each row's final cell.
pub(super) fn table(
    table: &Table,
    letters: Option<&str>,
    last: impl Fn(usize) -> Markup,
) -> Markup {
    let is_long = |column: &str| matches!(column, "failure" | "value" | "action" | "result");
    let lasts = Vec::from_iter((0..table.rows.len()).map(last));
    let has_last = lasts.iter().any(|last| !last.0.is_empty());
    html! {
        @if table.rows.is_empty() {
            p.empty { (table.when_empty) }
        } @else {
            div.scroll { table {
                thead { tr {
                    @for (number, column) in table.columns.iter().enumerate() {
                        th.number[table.is_numeric(number)] scope="col" { (column) }
                    }
                    @if has_last { td {} }
                } }
                tbody {
                    @for (row, last) in table.rows.iter().zip(lasts) {
                        tr {
                            @for (number, (column, value)) in table.columns.iter().zip(row).enumerate() {
                                td.number[table.is_numeric(number)].long[is_long(column)] data-label=(column) {
                                    @match value {
                                        Cell::Id(id) if letters == Some(column) => {
                                            a href={ "?view=dead-letters&id=" (id) } { "#" (id) }
                                        }
                                        _ => (cell(value, &value.truncated())),
                                    }
                                }
                            }
                            @if has_last { td.last { (last) } }
                        }
                    }
                }
            } }
        }
    }
}

/// Renders a table with its title, and without links or buttons.
pub(super) fn section(table: &Table) -> Markup {
    html! {
        h2 { (table.title) }
        (self::table(table, None, |_| html! {}))
    }
}

/// Renders a one-button form that posts to the current URL. Read-only visitors do not see it.
pub(super) fn button(
    request: &PageRequest<'_>,
    label: &str,
    action: &str,
    id: Option<i64>,
) -> Markup {
    html! {
        @if let Some(token) = request.token {
            form method="post" {
                input type="hidden" name="token" value=(token);
                @if let Some(id) = id { input type="hidden" name="target" value=(id); }
                button name="action" value=(action) { (label) }
            }
        }
    }
}
