//! What the views are made of. maud escapes every value.

use maud::{DOCTYPE, Markup, html};

use super::view::Visit;
use crate::console::sheet::{Cell, Sheet};

const VIEWS: [(&str, &str); 4] = [
    ("overview", "Overview"),
    ("dead-letters", "Dead letters"),
    ("waiting", "Waiting"),
    ("outbox", "Outbox"),
];

/// A whole page. The script renews the content of one that `is_live`.
pub(super) fn frame(visit: &Visit<'_>, title: &str, is_live: bool, content: &Markup) -> Markup {
    let current = visit.params.get("view").unwrap_or("overview");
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
                a.skip href="#content" { "Skip to the content" }
                header {
                    strong { "inbox" }
                    nav {
                        @for (view, name) in VIEWS {
                            a href={ "?view=" (view) } aria-current=[(view == current).then_some("page")] { (name) }
                        }
                    }
                    @if visit.token.is_none() { span.note { "read only" } }
                }
                p #stale .banner .bad role="alert" hidden { "This is out of date: the server or its database does not answer." }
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
            Cell::Time(_) => time title=[cell.exact().as_str()] { (text) },
            _ => (text),
        }
    }
}

/// A sheet as a table. Numbers in the column `letters` lead to dead letters, and `last` ends each row.
pub(super) fn table(
    sheet: &Sheet,
    letters: Option<&str>,
    last: impl Fn(usize) -> Markup,
) -> Markup {
    let is_long = |column: &str| matches!(column, "failure" | "value" | "what" | "result");
    let lasts = Vec::from_iter((0..sheet.rows.len()).map(last));
    let has_last = lasts.iter().any(|last| !last.0.is_empty());
    html! {
        @if sheet.rows.is_empty() {
            p.empty { (sheet.when_empty) }
        } @else {
            div.scroll { table {
                thead { tr {
                    @for (number, column) in sheet.columns.iter().enumerate() {
                        th.number[sheet.is_numeric(number)] scope="col" { (column) }
                    }
                    @if has_last { td {} }
                } }
                tbody {
                    @for (row, last) in sheet.rows.iter().zip(lasts) {
                        tr {
                            @for (number, (column, value)) in sheet.columns.iter().zip(row).enumerate() {
                                td.number[sheet.is_numeric(number)].long[is_long(column)] data-label=(column) {
                                    @match value {
                                        Cell::Id(id) if letters == Some(column) => {
                                            a href={ "?view=dead-letters&id=" (id) } { "#" (id) }
                                        }
                                        _ => (cell(value, &value.brief())),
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

/// A sheet under its title, with nothing to click.
pub(super) fn section(sheet: &Sheet) -> Markup {
    html! {
        h2 { (sheet.title) }
        (table(sheet, None, |_| html! {}))
    }
}

/// A form of one button, for visitors who may change things. It goes to the address of the page that it is on.
pub(super) fn button(visit: &Visit<'_>, label: &str, act: &str, number: Option<i64>) -> Markup {
    html! {
        @if let Some(token) = visit.token {
            form method="post" {
                input type="hidden" name="token" value=(token);
                @if let Some(number) = number { input type="hidden" name="number" value=(number); }
                button name="act" value=(act) { (label) }
            }
        }
    }
}
