//! The HTML components of the views. maud escapes every value.

use maud::{DOCTYPE, Markup, html};

use super::request::PageRequest;
use crate::console::table::{Cell, Table};

const VIEWS: [(&str, &str); 7] = [
    ("overview", "Overview"),
    ("dead-letters", "Dead letters"),
    ("causes", "Causes"),
    ("waiting", "Waiting"),
    ("outbox", "Outbox"),
    ("consumers", "Consumers"),
    ("find", "Find"),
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

fn cell(cell: &Cell, text: &str) -> Markup {
    html! {
        @match cell {
            Cell::Empty => span.note { (text) },
            Cell::State(_, is_good) => span.state.good[*is_good].bad[!is_good] { (text) },
            Cell::Time(_) => time title=[cell.to_json().as_str()] { (text) },
            _ => (text),
        }
    }
}

/// Renders a table. `link` names a column of ids and the view that shows one. `last` renders each row's final cell.
pub(super) fn table(
    table: &Table,
    link: Option<(&str, &str)>,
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
                                    @match (value, link) {
                                        (Cell::Id(id), Some((linked, view))) if linked == *column => {
                                            a href={ "?view=" (view) "&id=" (id) } { "#" (id) }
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

/// Renders a table of one row as a list, without its id and its empty cells.
pub(super) fn record(table: &Table) -> Markup {
    let cells = table.columns.iter().zip(table.rows.iter().flatten());
    html! {
        dl {
            @for (name, value) in cells.filter(|(_, value)| !matches!(value, Cell::Id(_) | Cell::Empty)) {
                div { dt { (name) } dd { (cell(value, &value.to_text())) } }
            }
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
    button_for(
        request,
        label,
        action,
        id.map(|id| id.to_string()).as_deref(),
    )
}

/// Like [`button`], for a target that has a name.
pub(super) fn button_for(
    request: &PageRequest<'_>,
    label: &str,
    action: &str,
    target: Option<&str>,
) -> Markup {
    html! {
        @if let Some(token) = request.token {
            form method="post" {
                input type="hidden" name="token" value=(token);
                @if let Some(target) = target { input type="hidden" name="target" value=(target); }
                button name="action" value=(action) { (label) }
            }
        }
    }
}
