//! A bar chart of a consumer's last hour, with one bar per minute.

use inbox_runtime::admin::MessageCounts;
use maud::{Html, html};

use crate::format::number;
use crate::tables::errors;

const HEIGHT: f64 = 40.0;

/// Keeps a single failure visible among thousands of messages.
const MIN_HEIGHT: f64 = 2.0;

const KINDS: [&str; 3] = ["processed", "duplicates", "failures"];

fn parts(minute: &MessageCounts) -> [u64; 3] {
    [minute.processed, minute.duplicates, errors(minute)]
}

pub(super) fn sparkline(minutes: &[MessageCounts]) -> Html {
    let totals = minutes
        .iter()
        .map(|minute| parts(minute).into_iter().fold(0, u64::saturating_add));
    let max = totals.max().unwrap_or_default().max(1);
    let bar = |x: usize, minute: &MessageCounts| {
        let (mut top, counts) = (HEIGHT, parts(minute));
        let stacked = KINDS.into_iter().zip(counts).filter(|(_, count)| *count > 0).map(|(kind, count)| {
            let height = MIN_HEIGHT.max((HEIGHT - 2.0 * MIN_HEIGHT) * count as f64 / max as f64);
            top -= height;
            html! { rect class=(kind) x=(x * 5) y=(format!("{top:.1}")) width="4" height=(format!("{height:.1}")) {} }
        });
        html! {
            g {
                title { (minutes.len() - 1 - x) " min ago: " (counts[0]) " processed, " (counts[1]) " duplicates, " (counts[2]) " failures" }
                @for part in stacked { (part) }
            }
        }
    };
    html! {
        svg.chart viewBox={ "0 0 " (minutes.len() * 5) " " (HEIGHT) } preserveAspectRatio="none" role="img"
            aria-label={ "Messages in the last hour, peaking at " (number(max)) " per minute" } {
            @for (x, minute) in minutes.iter().enumerate().filter(|(_, minute)| parts(minute) != [0; 3]) { (bar(x, minute)) }
        }
    }
}

pub(super) fn legend() -> Html {
    html! {
        p.legend.note {
            "Messages per minute, newest on the right:"
            @for kind in KINDS { " " span class=(kind) { (kind) } }
        }
    }
}
