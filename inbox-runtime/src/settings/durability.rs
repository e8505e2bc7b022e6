//! How far a commit must have spread before the inbox acts on it.

use std::collections::{BTreeMap, BTreeSet};

use crate::db::Standbys;
use crate::one_or_many::OneOrMany;

/// Defines when a commit counts as durable. Pass it to [`InboxBuilder::durability`](crate::InboxBuilder::durability).
///
/// Acknowledgments, HTTP responses, the outcomes of [`Inbox::process`](crate::Inbox::process), outbox messages and
/// external calls wait until the commits that they depend on are durable. See
/// [Durability](crate::guide::databases#durability) in the guide.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::config::Durability;
/// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
/// let builder = builder.durability(Durability::standbys(1));
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use]
pub struct Durability(Option<Standbys>);

impl Durability {
    /// Relies on the primary's own commit rules, including its synchronous replication.
    ///
    /// Stating this accepts that a failover to an asynchronous replica loses the latest acknowledged messages, as does a
    /// crash of a MariaDB or MySQL server that does not flush each commit.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::config::Durability;
    /// assert_eq!(Durability::primary(), Durability::default());
    /// ```
    pub const fn primary() -> Self {
        Self(None)
    }

    /// Also waits until any `count` physical standbys have flushed the commit. PostgreSQL only.
    ///
    /// Replication can be asynchronous. If you have more than `count` standbys, a failover must promote the one that
    /// has received the most WAL. `count` must be at least 1.
    ///
    /// # Examples
    ///
    /// ```
    /// let durability = inbox_runtime::config::Durability::standbys(1);
    /// ```
    pub const fn standbys(count: usize) -> Self {
        let names = BTreeSet::new();
        Self(Some(Standbys {
            count,
            names,
            unknown: BTreeMap::new(),
        }))
    }

    /// Also waits until all of these physical standbys have flushed the commit. PostgreSQL only.
    ///
    /// A standby's name is its `application_name` in `pg_stat_replication`. The names must still apply after a
    /// failover, because the new primary needs standbys with these names too.
    ///
    /// # Examples
    ///
    /// ```
    /// let durability = inbox_runtime::config::Durability::named_standbys(["zone_b", "zone_c"]);
    /// ```
    pub fn named_standbys<Form>(names: impl OneOrMany<String, Form>) -> Self {
        let names = names.into_vec().into_iter().collect();
        Self(Some(Standbys {
            count: 0,
            names,
            unknown: BTreeMap::new(),
        }))
    }

    pub(crate) const fn has_standbys(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn required(&self) -> Standbys {
        self.0.clone().unwrap_or_default()
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let text = "Durability::standbys and Durability::named_standbys need at least one standby; to wait for none, \
                    use Durability::primary()";
        self.0.as_ref()?.is_empty().then(|| text.to_owned())
    }
}
