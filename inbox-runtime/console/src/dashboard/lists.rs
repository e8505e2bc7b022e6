//! The filters and the paging that all lists share.

use inbox_runtime::admin::{DeadLetterReason, Filter, WaitingState};
use maud::{Html, html};

use super::request::{PageError, PageRequest, Params};
use crate::queries::{OUTBOX_STATES, paged};

/// The maximum number of rows on a page.
pub(super) const ROWS: u32 = 50;

/// A form whose fields [`Params::filter`] reads.
pub(super) struct Form {
    /// What happened at the time that `since` and `until` select.
    pub(super) event: &'static str,
    pub(super) fields: &'static [&'static str],
}

impl Form {
    pub(super) fn filter(&self, params: &Params, has_tenants: bool) -> Html {
        html! {
            form.filter {
                input type="hidden" name="view" value=[params.get("view")];
                (self.inputs(params, has_tenants))
                button { "Filter" }
            }
        }
    }

    pub(super) fn inputs(&self, params: &Params, has_tenants: bool) -> Html {
        html! {
            @for &name in self.fields {
                @let value = params.get(name);
                @match name {
                    "tenant" if !has_tenants && value.is_none() => {},
                    "cause" if value.is_none() => {},
                    "cause" => label.check { input type="checkbox" name=(name) value=[value] checked; "only this cause" },
                    "since" | "until" => label.wide {
                        (self.event) " " (name) input name=(name) value=[value] placeholder="1h or 2026-12-24" title="An age, a date in UTC, or a time such as 2026-12-24T02:00Z";
                    },
                    "containing" => label.wide {
                        "operator, consumer or message id" input name=(name) value=[value];
                    },
                    "replayed" => label.check { input type="checkbox" name=(name) checked[value.is_some()]; (name) },
                    "reason" => (select(name, value, DeadLetterReason::ALL.iter().map(|it| it.as_str()))),
                    "state" if params.get("view") == Some("outbox") => (select(name, value, OUTBOX_STATES.map(|it| it.0))),
                    "state" => (select(name, value, WaitingState::ALL.iter().map(|it| it.as_str()))),
                    _ => label { (name.replace('_', " ")) input name=(name) value=[value]; },
                }
            }
        }
    }
}

fn select(
    name: &str,
    value: Option<&str>,
    choices: impl IntoIterator<Item = &'static str>,
) -> Html {
    html! {
        label {
            (name)
            select name=(name) {
                option value="" { "any" }
                @for choice in choices { option selected[value == Some(choice)] { (choice) } }
            }
        }
    }
}

/// Limits a filter to the page that the parameter `position` names.
pub(super) fn page_of(
    filter: Filter,
    request: &PageRequest<'_>,
    position: &str,
) -> Result<Filter, PageError> {
    Ok(paged(filter, request.params.number(position)?, ROWS))
}

/// Links to the first page and to the `next` one.
pub(super) fn pages(request: &PageRequest<'_>, position: &str, next: Option<i64>) -> Html {
    let here = request.params.without("done");
    html! {
        p.pages {
            @if here.get(position).is_some() { a href=(here.without(position).link()) { "First page" } }
            @if let Some(next) = next { a href=(here.with(position, next).link()) { @if next == 0 { "All, by id" } @else { "Next page" } } }
        }
    }
}
