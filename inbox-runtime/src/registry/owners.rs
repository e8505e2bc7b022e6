//! Refuses a build that would take another service's claims for its own, or that has lost sight of its own.
//!
//! Both are judged from the records of the builds, so a consumer that has none is never refused here.

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};
use sqlx::Pool;

use super::id_rules::{FINGERPRINT_DIGITS, acceptance};
use crate::connection::{Checkout, STATEMENT_LIMIT, startup_error, with_timeout};
use crate::db::{
    BuildRecord, BuildRecords, BuildRows, ConsumerRow, InboxDatabase, RecordedSubscription,
};
use crate::settings::share_a_broker;
use crate::wording::shell_word;

/// A subscription, with the record that has it.
#[derive(Clone, Copy)]
struct Reader<'a>(&'a BuildRecord, &'a RecordedSubscription);

fn readers<'a>(
    builds: impl IntoIterator<Item = &'a BuildRecord>,
    consumer: &str,
) -> Vec<Reader<'a>> {
    let all = builds
        .into_iter()
        .flat_map(|build| build.subscriptions.iter().map(move |it| Reader(build, it)));
    all.filter(|it| it.1.consumer == consumer).collect()
}

impl Reader<'_> {
    fn is_in_crate_of(self, other: Self) -> bool {
        let [own, other] = [self, other].map(|it| it.1.function.as_deref()?.split("::").next());
        own == other
    }

    /// A service can move to a new queue or rename its handlers. A handler without the attribute has no known path.
    fn is_same_service(self, other: Self) -> bool {
        let functions = self.1.function.as_ref().zip(other.1.function.as_ref());
        let shares_a_queue = self.0.queues.iter().any(|own| {
            let mut namesakes = other.0.queues.iter().filter(|it| it.name == own.name);
            namesakes.any(|it| share_a_broker(own, it) != Some(false) || self.is_in_crate_of(other))
        });
        functions.is_none_or(|(own, other)| own == other) || shares_a_queue
    }

    /// Returns `true` if a message that reaches both would be a duplicate for the second. One crate's two sources are
    /// meant to share their claims.
    fn conflicts_with(self, other: Self) -> bool {
        let shares_a_type =
            self.1.takes(other.1.message_type.as_deref()) || other.1.message_type.is_none();
        let is_second_source = self.is_in_crate_of(other) && self.0.source != other.0.source;
        shares_a_type && self.1.scope == other.1.scope && !is_second_source
    }

    fn describe(self) -> String {
        let queues = Vec::from_iter(self.0.queues.iter().map(|it| &*it.name));
        format!(
            "{} reads {}",
            self.1.function.as_deref().unwrap_or_default(),
            queues.join(", ")
        )
    }
}

/// Describes each consumer whose name another service uses. Each text ends with the command that accepts that.
pub(crate) fn foreign_consumers(
    own: &[BuildRecord],
    recorded: &BuildRecords,
    rows: &[ConsumerRow],
) -> Vec<String> {
    let refusal = |row: &ConsumerRow| {
        let (own, others) = (
            readers(own, &row.name),
            readers(recorded.by_name.values(), &row.name),
        );
        let mut pairs = own
            .iter()
            .flat_map(|own| others.iter().map(move |other| (*own, *other)));
        if pairs.clone().any(|(own, other)| own.is_same_service(other)) {
            return None;
        }
        let (reader, other) = pairs.find(|(own, other)| own.conflicts_with(*other))?;
        let lines = Vec::from_iter(BTreeSet::from_iter(own.iter().map(|it| it.describe())));
        let fingerprint = hex::encode(&Sha256::digest(lines.join("\n"))[..FINGERPRINT_DIGITS / 2]);
        let is_accepted = row
            .items()
            .unwrap_or_default()
            .contains(&acceptance(&fingerprint));
        (!is_accepted).then(|| {
            format!(
                "consumer `{name}` seems to belong to another service, so a message that both receive would be dropped \
                 as a duplicate by the second\n    recorded:   {}\n    configured: {}\n  either give this service's \
                 consumer another name, or if it is the same consumer, accept that and start again:\n    \
                 inbox consumers accept-ids {} {fingerprint}",
                other.describe(),
                reader.describe(),
                shell_word(&row.name),
                name = row.name,
            )
        })
    };
    rows.iter().filter_map(refusal).collect()
}

/// Describes another set of tables that has one of this build's consumers and queues. Call it only for new tables.
pub(crate) async fn other_tables<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
    own: &[BuildRecord],
) -> Option<String> {
    // A schedule begins at its first start on any tables, so it repeats nothing.
    let is_queue = |it: &&BuildRecord| {
        it.format
            .id_origin
            .as_ref()
            .is_none_or(|it| !it.starts_with("tick:"))
    };
    let own = Vec::from_iter(own.iter().filter(is_queue));
    if own.is_empty() {
        return None;
    }
    // No transaction, which would end at the first table that cannot be read.
    let reading = with_timeout(STATEMENT_LIMIT, "the search", async {
        let mut conn = Checkout::with_own_limits(pool).await?;
        let found = BuildRows::<Db>::new(conn.get(), statements)
            .in_other_tables()
            .await?;
        conn.finish().await.and(Ok(found))
    });
    let remedy = "if new, separate tables are intended, call `separate_tables()` on the builder";
    let found = match reading.await {
        Ok(found) => found,
        Err(error) => {
            return Some(format!(
                "looking for other inbox tables failed: {}; {remedy}",
                startup_error::<Db>(&error)
            ));
        }
    };
    found.iter().find_map(|(table, records)| {
        let (consumer, queue) = records.by_name.values().find_map(|other| own.iter().find_map(|own| shared(own, other)))?;
        Some(format!(
            "the inbox tables are new, but `{table}` shows that other tables have the claims of consumer `{consumer}` \
             for {queue}, so a redelivered message would be applied twice; restore the earlier `search_path`, schema or \
             prefix, and drop the new tables, or {remedy}"
        ))
    })
}

/// Returns a consumer and a queue that both builds have.
fn shared<'a>(own: &'a BuildRecord, other: &BuildRecord) -> Option<(&'a str, &'a str)> {
    let mut consumers = own.subscriptions.iter().map(|it| &*it.consumer);
    let consumer =
        consumers.find(|name| other.subscriptions.iter().any(|it| it.consumer == *name))?;
    let queue = own.queues.iter().find(|own| {
        other
            .queues
            .iter()
            .any(|it| it.name == own.name && share_a_broker(own, it) != Some(false))
    })?;
    Some((consumer, &queue.name))
}
