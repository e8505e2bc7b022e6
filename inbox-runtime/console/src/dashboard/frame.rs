//! The parts that every page has: its title, the name of the installation and the navigation.

use inbox_runtime::admin::{OutboxSize, Status};
use maud::{DOCTYPE, Html, html};

use super::request::PageRequest;
use crate::format::line;

const VIEWS: [(&str, &str); 9] = [
    ("overview", "Overview"),
    ("consumers", "Consumers"),
    ("dead-letters", "Dead letters"),
    ("causes", "Causes"),
    ("waiting", "Waiting"),
    ("outbox", "Outbox"),
    ("system", "System"),
    ("audit", "Audit"),
    ("find", "Find"),
];

/// Returns `false` for the view of a feature that no process has and no row needs.
pub(super) fn is_in_use(view: &str, status: &Status) -> bool {
    let (rows, mut processes) = (&status.unfinished, status.processes.iter());
    match view {
        "causes" => rows.dead_letters > 0,
        "waiting" => {
            rows.waiting + rows.blocked_keys > 0 || processes.any(|it| it.has_stored_handlers)
        }
        "outbox" => rows.outbox != OutboxSize::default() || processes.any(|it| it.has_relay),
        _ => true,
    }
}

/// How a page stays current.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Refresh {
    /// A script refreshes its content.
    Live,
    /// It asks for a reload once it is old.
    Manual,
    /// It is the response to a form, which a reload would send again.
    Never,
}

/// Renders a whole page.
pub(super) fn frame(
    request: &PageRequest<'_>,
    title: &str,
    refresh: Refresh,
    content: &Html,
) -> Html {
    let current = match request.params.get("view") {
        Some("consumer") => "consumers",
        view => view.unwrap_or("overview"),
    };
    let (installation, status) = (line(&request.installation), request.status);
    let alerts = status.map_or(0, |status| status.alerts.len());
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                // A narrow tab shows only the start.
                title { (installation) " · " (title) " · inbox" }
                link rel="stylesheet" href="?view=style";
                // The script must be there for the second click of a double click.
                script src="?view=script" defer blocking="render" {}
            }
            body data-inbox {
                a.skip href="#content" { "Skip to content" }
                header {
                    strong { "inbox" }
                    span.installation { (installation) }
                    @if request.token.is_none() { span.note { "read only" } }
                    nav {
                        @for (view, name) in VIEWS {
                            @if view == current || status.is_none_or(|status| is_in_use(view, status)) {
                                a href={ "?view=" (view) } aria-current=[(view == current).then_some("page")] {
                                    (name)
                                    @if view == "overview" && alerts > 0 { " " span.count title="alerts" { (alerts) } }
                                }
                            }
                        }
                    }
                }
                @if refresh != Refresh::Never {
                    p #stale .banner .bad role="alert" hidden { span {} " " a href="" { "Reload" } }
                }
                main #content data-live[refresh == Refresh::Live] { (content) }
            }
        }
    }
}
