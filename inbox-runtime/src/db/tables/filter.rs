//! The filter for every list and bulk action of `Admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::SystemTime;

use inbox_core::__internal::stored_id;

use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::Query;
use crate::db::driver::time::microseconds;
use crate::db::values::dead_letter::DeadLetterReason;
use crate::db::values::failure_text::storable;
use crate::db::values::waiting_state::WaitingState;
use crate::one_or_many::OneOrMany;

/// A filter with more message ids scans the table, because SQLite limits the depth of an expression.
pub(in crate::db) const MAX_ID_RANGES: usize = 500;

/// The conditions that select entries for an [`Admin`](crate::admin::Admin) method. An entry must meet every condition.
///
/// Each method documents the conditions that it supports. It returns an error for any other condition, because
/// ignoring one would apply a bulk action to more entries than intended.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::{DeadLetterReason, Filter};
///
/// let filter = Filter::new().consumer("billing").reason(DeadLetterReason::AttemptsExhausted);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    pub(in crate::db) id: Option<i64>,
    pub(crate) consumer: Option<String>,
    pub(in crate::db) all_consumers: bool,
    pub(in crate::db) tenant: Option<String>,
    pub(in crate::db) source: Option<String>,
    pub(in crate::db) destination: Option<String>,
    pub(in crate::db) reason: Option<DeadLetterReason>,
    pub(crate) cause: Option<String>,
    pub(in crate::db) message_type: Option<String>,
    /// Maps each id to an upper bound of its stored forms, whatever their tenant.
    pub(in crate::db) message_ids: Option<BTreeMap<String, String>>,
    /// Whether the ids already have their scopes. A bulk action resolves them once, because it removes its matches.
    pub(in crate::db) is_resolved: bool,
    /// The stored ids of local messages. Only the messages that they have published are selected.
    pub(in crate::db) causes: Option<BTreeSet<String>>,
    pub(in crate::db) containing: Option<String>,
    pub(in crate::db) state: Option<DeadLetterState>,
    pub(crate) waiting_state: Option<WaitingState>,
    /// The key, and the bounds of its stored forms with a tenant.
    pub(in crate::db) ordering_key: Option<[String; 3]>,
    pub(in crate::db) since: Option<SystemTime>,
    pub(in crate::db) until: Option<SystemTime>,
    pub(crate) as_of: Option<SystemTime>,
    pub(in crate::db) oldest_first: bool,
    pub(in crate::db) after: Option<i64>,
    pub(crate) limit: Option<u32>,
}

/// Whether a dead letter has been replayed or discarded.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::{DeadLetterState, Filter};
///
/// let filter = Filter::new().consumer("billing").state(DeadLetterState::Replayed);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum DeadLetterState {
    /// It has not been replayed or discarded, or it failed again after a replay.
    #[default]
    Open,
    /// It was replayed and has not failed since.
    Replayed,
    /// It is open or replayed.
    All,
    /// It was discarded, and only its record remains.
    Discarded,
}

impl Filter {
    /// Creates a filter without conditions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the waiting message or the outbox message with this row id.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().id(42);
    /// ```
    #[must_use]
    pub fn id(mut self, id: impl Into<i64>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Selects the entries of one consumer.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().consumer("billing");
    /// ```
    #[must_use]
    pub fn consumer(mut self, name: impl Into<String>) -> Self {
        self.consumer = Some(as_stored(name));
        self
    }

    /// Lets a bulk action affect every consumer, including those of other services that share the tables.
    ///
    /// Replaying, rerunning, retrying, discarding, erasing and purging need this or [`consumer`](Self::consumer). It is
    /// not a condition, so every method accepts it, and a `consumer` still applies.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().all_consumers().tenant("acme");
    /// ```
    #[must_use]
    pub const fn all_consumers(mut self) -> Self {
        self.all_consumers = true;
        self
    }

    /// Selects the entries of one [tenant](crate::extract::Tenant).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().tenant("acme").message_ids(["1001"]);
    /// ```
    #[must_use]
    pub fn tenant(mut self, name: impl Into<String>) -> Self {
        self.tenant = Some(as_stored(name));
        self
    }

    /// Selects the dead letters or the waiting messages from one source.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().source("orders");
    /// ```
    #[must_use]
    pub fn source(mut self, name: impl Into<String>) -> Self {
        self.source = Some(as_stored(name));
        self
    }

    /// Selects the outbox messages for one destination.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().destination("charges");
    /// ```
    #[must_use]
    pub fn destination(mut self, name: impl Into<String>) -> Self {
        self.destination = Some(as_stored(name));
        self
    }

    /// Selects the dead letters with this reason.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{DeadLetterReason, Filter};
    /// let filter = Filter::new().reason(DeadLetterReason::Undecodable);
    /// ```
    #[must_use]
    pub const fn reason(mut self, reason: DeadLetterReason) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Selects the dead letters of one [`DeadLetterCause`](crate::admin::DeadLetterCause).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().cause("5d41402abc4b");
    /// ```
    #[must_use]
    pub fn cause(mut self, id: impl Into<String>) -> Self {
        self.cause = Some(as_stored(id));
        self
    }

    /// Selects the messages of one type. An empty name selects those without a type.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().message_type("OrderPlaced");
    /// ```
    #[must_use]
    pub fn message_type(mut self, name: impl Into<String>) -> Self {
        self.message_type = Some(as_stored(name));
        self
    }

    /// Selects the messages with one of these ids, in every tenant unless you also set [`tenant`](Self::tenant).
    ///
    /// You can omit an id's [scope](crate::SourceConfig::id_scope), as in `evt_1` for `stripe/evt_1`.
    /// [`Admin::find`](crate::admin::Admin::find) then searches every scope. Other methods prefer a message with
    /// exactly that id, and otherwise return [an error](crate::admin::AdminError::AmbiguousId) if the id exists in
    /// several scopes.
    ///
    /// An empty list selects nothing. Up to 500 ids are looked up by index, and a database may reject more than 30,000.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().message_ids(["order-17", "order-18"]);
    /// ```
    #[must_use]
    pub fn message_ids<Form>(mut self, ids: impl OneOrMany<String, Form>) -> Self {
        // A space is the character after U+001F, which separates the tenant.
        let with_bound = |id: String| (id.clone(), id + " ");
        self.message_ids = Some(
            ids.into_vec()
                .into_iter()
                .map(as_stored)
                .map(with_bound)
                .collect(),
        );
        self
    }

    /// Selects the audit entries whose operator or action contains this text, such as a consumer or a message id.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().containing("order-17");
    /// ```
    #[must_use]
    pub fn containing(mut self, text: impl Into<String>) -> Self {
        self.containing = Some(as_stored(text));
        self
    }

    /// Selects the dead letters in this state. Defaults to [`DeadLetterState::Open`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{DeadLetterState, Filter};
    /// let filter = Filter::new().state(DeadLetterState::All);
    /// ```
    #[must_use]
    pub const fn state(mut self, state: DeadLetterState) -> Self {
        self.state = Some(state);
        self
    }

    /// Selects the waiting messages in this state.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{Filter, WaitingState};
    /// let filter = Filter::new().waiting_state(WaitingState::Delayed);
    /// ```
    #[must_use]
    pub const fn waiting_state(mut self, state: WaitingState) -> Self {
        self.waiting_state = Some(state);
        self
    }

    /// Selects the waiting messages or the blocked keys with this ordering key, as lists show it, in every tenant.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().consumer("billing").ordering_key("account-7");
    /// ```
    #[must_use]
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        let key = as_stored(key);
        self.ordering_key = Some(["", "\u{1f}", " "].map(|suffix| format!("{key}{suffix}")));
        self
    }

    /// Selects the messages that were received, or the dead letters that last failed, at or after `time`.
    ///
    /// Outbox messages are selected by when they were sent or, if unsent, written. Times use the database's clock.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use inbox_runtime::admin::Filter;
    /// let an_hour_ago = SystemTime::now() - Duration::from_secs(3600);
    /// let filter = Filter::new().since(an_hour_ago);
    /// ```
    #[must_use]
    pub const fn since(mut self, time: SystemTime) -> Self {
        self.since = Some(time);
        self
    }

    /// Selects the messages that were received, or the dead letters that last failed, before `time`.
    ///
    /// Outbox messages are selected by when they were sent or, if unsent, written. Times use the database's clock.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use inbox_runtime::admin::Filter;
    /// let an_hour_ago = SystemTime::now() - Duration::from_secs(3600);
    /// let filter = Filter::new().until(an_hour_ago);
    /// ```
    #[must_use]
    pub const fn until(mut self, time: SystemTime) -> Self {
        self.until = Some(time);
        self
    }

    /// Excludes messages that failed or were processed after `time`, by the database's clock. A waiting message is
    /// excluded if it was received or first failed after that time, and an outbox message if it was written or sent. An
    /// erasure leaves out the rows that were written after that time.
    ///
    /// Pass [`Admin::now`](crate::admin::Admin::now) before you show a count and ask for confirmation. The action then
    /// leaves newer entries alone.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// let filter = Filter::new().consumer("billing").as_of(admin.now().await?);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    #[allow(
        clippy::wrong_self_convention,
        reason = "`as of` is SQL's term, not a conversion"
    )]
    pub const fn as_of(mut self, time: SystemTime) -> Self {
        self.as_of = Some(time);
        self
    }

    /// Lists dead letters oldest first instead of newest first.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().oldest_first().limit(10);
    /// ```
    #[must_use]
    pub const fn oldest_first(mut self) -> Self {
        self.oldest_first = true;
        self
    }

    /// Continues a list after the entry with this id, which need not exist anymore. Pass the previous page's `next`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{DeadLetterEntry, Filter, Page};
    /// # fn example(page: Page<DeadLetterEntry>) {
    /// if let Some(id) = page.next {
    ///     let next_page = Filter::new().after(id);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn after(mut self, id: impl Into<i64>) -> Self {
        self.after = Some(id.into());
        self
    }

    /// Sets the length of a list, or the number at which a count stops.
    ///
    /// A list has 50 entries by default. Its limit is clamped to between 1 and 1,000. A count has no limit by default.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// let filter = Filter::new().limit(200);
    /// ```
    #[must_use]
    pub const fn limit(mut self, limit: u32) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Returns the [consumer](Self::consumer) that the filter is limited to, if any.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// assert_eq!(Filter::new().consumer("billing").selected_consumer(), Some("billing"));
    /// ```
    #[must_use]
    pub fn selected_consumer(&self) -> Option<&str> {
        self.consumer.as_deref()
    }

    /// Returns the [tenant](Self::tenant) that the filter is limited to, if any.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// assert_eq!(Filter::new().tenant("acme").selected_tenant(), Some("acme"));
    /// ```
    #[must_use]
    pub fn selected_tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Returns `true` if the filter says whose entries it selects, as bulk actions require.
    ///
    /// That takes [`consumer`](Self::consumer), [`all_consumers`](Self::all_consumers), or a row's [`id`](Self::id).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Filter;
    /// assert!(!Filter::new().names_consumers());
    /// assert!(Filter::new().all_consumers().names_consumers());
    /// ```
    #[must_use]
    pub const fn names_consumers(&self) -> bool {
        self.all_consumers || self.consumer.is_some() || self.id.is_some()
    }

    /// Returns `true` if the filter selects dead letters by [`reason`](Self::reason) or [`cause`](Self::cause).
    ///
    /// Only then does a [forced bulk replay](crate::admin::DeadLetters::force_replay_all) read a taken id again.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{DeadLetterReason, Filter};
    /// assert!(Filter::new().reason(DeadLetterReason::Collision).names_cause());
    /// ```
    #[must_use]
    pub const fn names_cause(&self) -> bool {
        self.reason.is_some() || self.cause.is_some()
    }

    /// Creates a filter for the messages that these local messages have published. It takes their stored ids.
    pub(crate) fn published_by(causes: &[String]) -> Self {
        Self {
            causes: Some(causes.iter().cloned().collect()),
            ..Self::default()
        }
    }

    /// Returns `matches`, or conditions that no row meets if the filter selects rows only through their cause.
    pub(in crate::db) const fn unless_by_cause<'m>(&self, matches: &'m str) -> &'m str {
        match self.causes {
            Some(_) => " AND FALSE",
            None => matches,
        }
    }

    /// Returns `true` if a message meets the conditions on ids and tenants.
    pub(crate) fn includes_message(&self, id: &str, tenant: Option<&str>) -> bool {
        let has_id = |ids: &BTreeMap<_, _>| ids.contains_key(id);
        let is_cause = |ids: &BTreeSet<String>| ids.contains(&*stored_id(id, tenant));
        self.message_ids.as_ref().is_none_or(has_id)
            && self.causes.as_ref().is_none_or(is_cause)
            && self.tenant.as_deref().is_none_or(|it| Some(it) == tenant)
    }

    pub(crate) const fn names_row(&self) -> bool {
        self.id.is_some()
    }

    /// Returns the message ids, with their scopes if they are resolved.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &str> {
        let ids = self.message_ids.iter().flat_map(BTreeMap::keys);
        ids.map(String::as_str)
    }

    /// Returns the message ids that may lack their scope.
    pub(crate) fn unresolved_ids(&self) -> impl Iterator<Item = &str> {
        self.ids().filter(|_| !self.is_resolved)
    }

    /// Replaces the unresolved ids, if there are any.
    pub(crate) fn with_resolved_ids(&self, ids: impl IntoIterator<Item = String>) -> Self {
        match self.unresolved_ids().next() {
            Some(_) => Self {
                is_resolved: true,
                ..self.clone().message_ids(ids)
            },
            None => self.clone(),
        }
    }

    pub(crate) fn includes_consumer(&self, name: &str) -> bool {
        self.consumer.as_ref().is_none_or(|only| only == name)
    }

    /// Returns `true` if the period ends before it begins.
    pub(crate) fn is_period_inverted(&self) -> bool {
        matches!((self.since, self.until), (Some(since), Some(until)) if since > until)
    }

    pub(crate) fn page_size(&self) -> u32 {
        self.limit.unwrap_or(50).clamp(1, 1000)
    }

    /// Returns `true` if it selects by period, and that begins before `time`.
    #[cfg(feature = "admin")]
    pub(crate) fn reaches_before(&self, time: SystemTime) -> bool {
        self.message_ids.is_none() && self.since < Some(time)
    }

    /// Returns the conditions that `column` is between `since` and `until`, each preceded by ` AND `.
    pub(in crate::db) fn period<Db: Dialect>(&self, column: &str) -> String {
        let (column, mut conditions) = (Db::epoch_microseconds(column), String::new());
        for (operator, time) in [(">=", self.since), ("<", self.until)] {
            if let Some(time) = time {
                conditions += &format!(" AND {column} {operator} {}", microseconds(time));
            }
        }
        conditions
    }

    /// Builds a query with the conditions on text columns. `sql` gets them as text, each preceded by ` AND `.
    ///
    /// `tenant` is the expression for a row's tenant, or a list of them, of which one must match.
    pub(in crate::db) fn query<Db: Dialect>(
        &self,
        tenant: &str,
        sql: impl FnOnce(&str) -> String,
    ) -> Query<'_, Db> {
        let (mut conditions, mut values) = (String::new(), Vec::new());
        let mut bind = |value| {
            values.push(value);
            format!("${}", values.len())
        };
        let [source, destination, message_type] =
            ["source", "destination", "COALESCE(message_type, '')"].map(Db::exact);
        for (column, value) in [
            ("consumer_name", self.consumer.as_deref()),
            (&source, self.source.as_deref()),
            (&destination, self.destination.as_deref()),
            ("reason", self.reason.map(DeadLetterReason::as_str)),
            ("cause", self.cause.as_deref()),
            (&message_type, self.message_type.as_deref()),
        ] {
            if let Some(value) = value {
                conditions += &format!(" AND {column} = {}", bind(value));
            }
        }
        if let Some(name) = &self.tenant {
            conditions += &format!(" AND {} IN ({tenant})", bind(name));
        }
        if let Some([key, from, until]) = &self.ordering_key {
            let (key, from, until) = (bind(key), bind(from), bind(until));
            let column = format!("ordering_key {}", Db::BYTE_ORDER);
            conditions +=
                &format!(" AND ({column} = {key} OR ({column} > {from} AND {column} < {until}))");
        }
        if let Some(ids) = &self.message_ids {
            let parameters = list(ids.keys(), |id| bind(id));
            conditions += &format!(" AND {} IN ({parameters})", Db::PLAIN_ID);
            // The ranges only let the database use an index.
            if (1..=MAX_ID_RANGES).contains(&ids.len()) {
                let ranges = Vec::from_iter(ids.iter().map(|(id, bound)| {
                    let (id, bound) = (bind(id), bind(bound));
                    format!("message_id {} BETWEEN {id} AND {bound}", Db::BYTE_ORDER)
                }));
                conditions += &format!(" AND ({})", ranges.join(" OR "));
            }
        }
        if let Some(ids) = &self.causes {
            let ids = list(ids, |id| Db::text_literal(id));
            conditions += &format!(" AND message_id IN ({ids})");
        }
        if let Some(text) = &self.containing {
            let (entry, text) = (Db::concat(&["actor", "' '", "action"]), bind(text));
            conditions += &format!(" AND length(replace({entry}, {text}, '')) < length({entry})");
        }
        let query = Query::new(sql(&conditions)).uncached();
        values.into_iter().fold(query, Query::id)
    }

    /// Returns the name and value of each condition that is set.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = (&'static str, serde_json::Value)> {
        // No `..`: a new field must be listed here, or it could be ignored without an error.
        let Self {
            id,
            consumer,
            all_consumers: _,
            tenant,
            source,
            destination,
            reason,
            cause,
            message_type,
            message_ids,
            is_resolved: _,
            causes: _,
            containing,
            state,
            waiting_state,
            ordering_key,
            since,
            until,
            as_of,
            oldest_first,
            after,
            limit,
        } = self;
        let time = |time: &Option<SystemTime>| {
            time.map(|time| u64::try_from(microseconds(time)).unwrap_or(u64::MAX))
        };
        let message_ids = message_ids.as_ref().map(|ids| Vec::from_iter(ids.keys()));
        // In alphabetical order, so that `rerun_key` does not depend on whether serde_json sorts keys.
        let all = [
            ("after", serde_json::json!(after)),
            ("as_of", time(as_of).into()),
            ("cause", cause.as_deref().into()),
            ("consumer", consumer.as_deref().into()),
            ("containing", containing.as_deref().into()),
            ("destination", destination.as_deref().into()),
            ("id", (*id).into()),
            ("limit", (*limit).into()),
            ("message_ids", serde_json::json!(message_ids)),
            ("message_type", message_type.as_deref().into()),
            ("oldest_first", oldest_first.then_some(true).into()),
            (
                "ordering_key",
                ordering_key.as_ref().map(|[key, ..]| &**key).into(),
            ),
            ("reason", reason.map(DeadLetterReason::as_str).into()),
            ("since", time(since).into()),
            ("source", source.as_deref().into()),
            ("state", state.map(|state| format!("{state:?}")).into()),
            ("tenant", tenant.as_deref().into()),
            ("until", time(until).into()),
            (
                "waiting_state",
                waiting_state.map(WaitingState::as_str).into(),
            ),
        ];
        all.into_iter().filter(|(_, value)| !value.is_null())
    }

    /// Returns the conditions that identify a rerun, as JSON. Equal filters give the same text.
    pub(crate) fn rerun_key(&self) -> String {
        let conditions = self.conditions().filter(|(name, _)| *name != "as_of");
        conditions.collect::<serde_json::Value>().to_string()
    }
}

/// Writes the conditions except [`as_of`](Filter::as_of), for example `consumer = "billing"`, or `no filter`.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conditions = self.conditions().filter(|(name, _)| *name != "as_of");
        let conditions = conditions.map(|(name, value)| {
            match (name, value.as_i64().map(jiff::Timestamp::from_microsecond)) {
                ("since" | "until", Some(Ok(time))) => format!("{name} = {time}"),
                _ => format!("{name} = {value}"),
            }
        });
        match &*Vec::from_iter(conditions) {
            [] => f.write_str("no filter"),
            conditions => f.write_str(&conditions.join(", ")),
        }
    }
}

fn as_stored(text: impl Into<String>) -> String {
    storable(text.into().into()).into_owned()
}
