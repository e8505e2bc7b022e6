//! The HTML components of the views. maud escapes every value.

use inbox_runtime::Envelope;
use inbox_runtime::monitor::Alert;
use maud::{Html, html};

use super::request::{PageRequest, Params};
use crate::format::{lines, payload, sentence, timestamp};
use crate::table::{Cell, Table};
use crate::tables::{consumer_name, headers};

pub(super) fn cell(cell: &Cell, text: &str) -> Html {
    html! {
        @match cell {
            Cell::Empty => span.note { (text) },
            Cell::State(_, is_good) => span.state.good[*is_good].bad[!is_good] { (text) },
            Cell::Time(at) => time title=(timestamp(*at)) { (text) },
            _ => (text),
        }
    }
}

/// Renders the parts of a text that are in backticks as code. Do not use it for a handler's error, which must stay as
/// it was written.
pub(super) fn with_code(text: &str) -> Html {
    // A backtick without a partner belongs to a quoted value.
    if text.matches('`').count() % 2 == 1 {
        return html! { (text) };
    }
    html! {
        @for (position, part) in text.split('`').enumerate() {
            @if position % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Renders one of the lines of an alert. Its cause may quote a handler's error.
pub(super) fn alert_line(alert: &Alert, text: &str) -> Html {
    match alert.detail.cause.as_deref().map(sentence) {
        Some(cause) if cause == text => html! { (text) },
        _ => with_code(text),
    }
}

/// Renders the last error, the payload and the headers of an unfinished message.
pub(super) fn message_content(failure: Option<&str>, envelope: &Envelope) -> Html {
    html! {
        @if let Some(failure) = failure {
            h2 { "Last failure" }
            pre.failure { (lines(failure)) }
        }
        h2 { "Payload" }
        pre tabindex="0" { (payload(envelope)) }
        (section_if_any(&headers(envelope)))
    }
}

/// Renders a table. `last` renders each row's final cell.
pub(super) fn table(table: &Table, last: impl Fn(usize) -> Html) -> Html {
    table_in_form(table, None, None, last)
}

/// Renders a table whose rows an operator can select. Its first column must have their ids.
///
/// `form` is unique on the page, and `actions` has the label and the action of each button. `link` names a column of
/// ids and the view that shows one.
pub(super) fn selectable(
    request: &PageRequest<'_>,
    form: &str,
    actions: &[(&str, &str)],
    table: &Table,
    link: Option<(&str, &str)>,
    last: impl Fn(usize) -> Html,
) -> Html {
    // An action on a row's page leads back to this list, with its filter.
    let link = link.map(
        |(column, view)| match request.params.get("view") == Some(view) {
            true => (column, request.params.without("done").link()),
            false => (column, Params::view(view).link()),
        },
    );
    let link = link.as_ref().map(|(column, list)| (*column, list.as_str()));
    let Some(token) = request.token else {
        return table_in_form(table, None, link, last);
    };
    html! {
        div.selectable {
            (table_in_form(table, Some(form), link, last))
            form.selection.heading id=(form) method="post" autocomplete="off" {
                input type="hidden" name="token" value=(token);
                // Enter in a checkbox presses the first enabled button. Outside a dialog, this one does nothing.
                button formmethod="dialog" hidden {}
                strong { "selected" }
                @for (label, action) in actions { button name="action" value=(action) { (label) } }
                span.note { "Updates are paused." }
            }
        }
    }
}

/// The checkboxes refer to `form` by its id, because the rows have forms of their own, and forms cannot be nested.
fn table_in_form(
    table: &Table,
    form: Option<&str>,
    link: Option<(&str, &str)>,
    last: impl Fn(usize) -> Html,
) -> Html {
    let mut columns = Vec::from_iter(table.columns.iter().enumerate());
    columns.retain(|(number, _)| table.is_used(*number));
    let is_long = |column: &str| {
        matches!(
            column,
            "failure" | "queue" | "value" | "action" | "result" | "handler"
        )
    };
    let has_code = |column: &str| matches!(column, "queue" | "detail" | "result");
    let lasts = Vec::from_iter((0..table.rows.len()).map(last));
    let has_last = lasts
        .iter()
        .any(|last| !last.clone().into_string().is_empty());
    html! {
        @if table.rows.is_empty() {
            p.empty { (table.when_empty) }
        } @else {
            div.scroll { table {
                thead { tr {
                    @if form.is_some() { th.select { input type="checkbox" form=[form] aria-label="Select all on this page"; } }
                    @for &(number, column) in &columns {
                        th.number[table.is_numeric(number)] scope="col" { (column) }
                    }
                    @if has_last { td {} }
                } }
                tbody {
                    @for (row, last) in table.rows.iter().zip(lasts) {
                        tr {
                            @if let (Some(form), Some(Cell::Id(id))) = (form, row.first()) {
                                td.select { input type="checkbox" form=(form) name="target" value=(id) aria-label={ "Select #" (id) }; }
                            }
                            @for &(number, column) in &columns {
                                @let value = &row[number];
                                td.number[table.is_numeric(number)].long[is_long(column)] data-label=(column) {
                                    @match (value, link) {
                                        (Cell::Id(id), Some((linked, list))) if linked == *column => {
                                            a href={ (list) "&id=" (id) } { "#" (id) }
                                        }
                                        (Cell::Text(name), _) if *column == "consumer" && name != consumer_name("") => {
                                            a href=(Params::view("consumer").with("name", name).link()) { (value.truncated()) }
                                        }
                                        (Cell::Text(_) | Cell::Whole(_), _) if has_code(column) => (with_code(&value.truncated())),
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
pub(super) fn record(table: &Table) -> Html {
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
pub(super) fn section(table: &Table) -> Html {
    html! {
        h2 { (table.title) }
        (self::table(table, |_| html! {}))
    }
}

/// Like [`section`], but a table without rows takes no space.
pub(super) fn section_if_any(table: &Table) -> Html {
    html! { @if !table.rows.is_empty() { (section(table)) } }
}

/// Renders a one-button form that posts to the current URL. Read-only visitors do not see it.
pub(super) fn button(
    request: &PageRequest<'_>,
    label: &str,
    action: &str,
    id: Option<i64>,
) -> Html {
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
) -> Html {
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
