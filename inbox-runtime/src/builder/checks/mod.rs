//! Validates a configuration without contacting a server. Each problem is one sentence that includes the remedy.

mod handlers;
mod limits;
mod local;
mod no_identity;
mod places;
mod sources;
mod tenants;
#[cfg(all(test, feature = "sqlite"))]
mod tests;

use super::values::Config;
use crate::db::InboxDatabase;

pub(super) fn problems<Db: InboxDatabase>(config: &Config<Db>) -> Vec<String> {
    let mut problems = Vec::new();
    handlers::check(config, &mut problems);
    sources::check(config, &mut problems);
    local::check(config, &mut problems);
    tenants::check(config, &mut problems);
    limits::check(config, &mut problems);
    problems
}
