//! A client needs exactly one answer, and an answer needs a client.

use std::collections::BTreeSet;

use inbox_core::{IdFrom, Peer};

use crate::config::values::Config;
use crate::db::InboxDatabase;
use crate::process::listens_to;
use crate::wording::{list, place};

pub(super) fn problems<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, source) in &config.sources {
        let has_client = source.capabilities().peer == Peer::Client;
        let mut consumers = BTreeSet::new();
        for candidate in config
            .handlers
            .iter()
            .filter(|one| listens_to(&one.spec, name))
        {
            let handler = place(&candidate.spec);
            consumers.insert(candidate.spec.consumer);
            if has_client && candidate.spec.id != IdFrom::MessageId {
                problems.push(format!(
                    "{handler} has an `id` of its own, so one client of source `{name}` could get another's answer; \
                     remove it, or name its sources in `from`"
                ));
            }
            if has_client && candidate.spec.is_stored() {
                problems.push(format!(
                    "{handler} is stored, but the clients of source `{name}` wait for its answer; remove \
                     `mode = \"stored\"`, or name its sources in `from`"
                ));
            } else if !has_client && candidate.requirements.needs_client() {
                problems.push(format!(
                    "{handler} returns a `Response`, which nobody would get from source `{name}`; return `()`, or name \
                     the endpoint of an API in `from`"
                ));
            }
        }
        if has_client && consumers.len() > 1 {
            problems.push(format!(
                "the clients of source `{name}` get one answer, but several consumers listen to it ({}); name the \
                 sources of each in `from`",
                list(consumers.into_iter())
            ));
        }
    }
    problems
}
