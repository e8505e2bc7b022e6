//! Checks that every handler that takes a tenant gets one.

use crate::builder::values::Config;
use crate::db::InboxDatabase;
use crate::wording::{list, place};

pub(super) fn check<Db: InboxDatabase>(config: &Config<Db>, problems: &mut Vec<String>) {
    for candidate in config
        .handlers
        .iter()
        .filter(|it| it.requirements.needs_tenant())
    {
        let handler = place(&candidate.spec);
        let sources = config
            .all_sources()
            .filter(|(name, source)| source.reaches(name, &candidate.spec));
        let (with, without): (Vec<_>, Vec<_>) =
            sources.partition(|(_, source)| config.tenant_of(source).is_some());
        if config.tenant.is_none() && with.is_empty() {
            problems.push(format!(
                "{handler}: it needs a `Tenant`, but messages have none; add `.tenant(place)`"
            ));
        } else if !without.is_empty() {
            problems.push(format!(
                "{handler}: it needs a `Tenant`, but messages from {} have none; set their place with \
                 `SourceConfig::tenant`, or, if the handler is not meant for them, list its other sources in `from`",
                list(without.into_iter().map(|(name, _)| name))
            ));
        }
    }
}
