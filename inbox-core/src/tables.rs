//! The names of the tables, and which names are allowed.

use std::borrow::Cow;

/// Leaves room for the longest suffix.
const MAX_PREFIX_BYTES: usize = Tables::MAX_BYTES - "_dead_letters".len();

/// One of the inbox's tables. [`Tables::name`] returns its name.
///
/// # Examples
///
/// ```
/// # use inbox_core::schema::{TableKind, Tables};
/// assert_eq!(Tables::default().name(TableKind::Processed), "inbox_processed_messages");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TableKind {
    /// Claims of processed messages. Defaults to `inbox_processed_messages`.
    Processed,
    /// Claims that are partitioned by creation time, on PostgreSQL only. Defaults to `inbox_partitioned_claims`.
    Partitioned,
    /// Dead letters. Defaults to `inbox_dead_letters`.
    DeadLetters,
    /// Failed attempts. Defaults to `inbox_attempts`.
    Attempts,
    /// Stored and parked messages. Defaults to `inbox_messages`.
    Messages,
    /// Named locks. Defaults to `inbox_locks`.
    Locks,
    /// Changes that operators made. Defaults to `inbox_audit`.
    Audit,
    /// Messages to publish. Defaults to `inbox_outbox`.
    Outbox,
    /// Results of external calls. Defaults to `inbox_steps`.
    Steps,
    /// Monitoring reports. Defaults to `inbox_reports`.
    Reports,
    /// One record per consumer. Defaults to `inbox_consumers`.
    Consumers,
    /// The outbox's record, which its relays write. Defaults to `inbox_relay`.
    Relay,
    /// The namespace of this installation. Defaults to `inbox_namespace`.
    Namespace,
    /// The migrations that have run. Defaults to `_inbox_migrations`.
    Migrations,
    /// What each build reads from each of its sources. Defaults to `inbox_builds`.
    Builds,
    /// Where each consumer stands in its logs and schedules. Defaults to `inbox_positions`.
    Positions,
    /// The state of each rate limit and of its keys. Defaults to `inbox_limits`.
    Limits,
    /// The order of the messages that wait for rate limits. Defaults to `inbox_limit_waits`.
    LimitWaits,
}

impl TableKind {
    /// Every table, in the order of the variants.
    pub const ALL: &[Self] = &[
        Self::Processed,
        Self::Partitioned,
        Self::DeadLetters,
        Self::Attempts,
        Self::Messages,
        Self::Locks,
        Self::Audit,
        Self::Outbox,
        Self::Steps,
        Self::Reports,
        Self::Consumers,
        Self::Relay,
        Self::Namespace,
        Self::Migrations,
        Self::Builds,
        Self::Positions,
        Self::Limits,
        Self::LimitWaits,
    ];

    /// Returns the default name, and the suffix that follows a prefix.
    const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Processed => ("inbox_processed_messages", "processed"),
            Self::Partitioned => ("inbox_partitioned_claims", "partitioned"),
            Self::DeadLetters => ("inbox_dead_letters", "dead_letters"),
            Self::Attempts => ("inbox_attempts", "attempts"),
            Self::Messages => ("inbox_messages", "messages"),
            Self::Locks => ("inbox_locks", "locks"),
            Self::Audit => ("inbox_audit", "audit"),
            Self::Outbox => ("inbox_outbox", "outbox"),
            Self::Steps => ("inbox_steps", "steps"),
            Self::Reports => ("inbox_reports", "reports"),
            Self::Consumers => ("inbox_consumers", "consumers"),
            Self::Relay => ("inbox_relay", "relay"),
            Self::Namespace => ("inbox_namespace", "namespace"),
            Self::Migrations => ("_inbox_migrations", "migrations"),
            Self::Builds => ("inbox_builds", "builds"),
            Self::Positions => ("inbox_positions", "positions"),
            Self::Limits => ("inbox_limits", "limits"),
            Self::LimitWaits => ("inbox_limit_waits", "limit_waits"),
        }
    }
}

/// The schema and the names of the inbox's tables.
///
/// A name can be anything that the database accepts between quotes, such as `order`, `In Box` or `my-app`. It must not
/// be empty, be longer than [`Tables::MAX_BYTES`], or contain quotes, brackets, semicolons, backslashes or control
/// characters.
///
/// # Examples
///
/// ```
/// use inbox_core::schema::{TableKind, Tables};
///
/// let tables = Tables::default().schema("my-app").prefix("billing");
/// assert_eq!(tables.name(TableKind::Outbox), "billing_outbox");
/// assert!(Tables::default().processed("x\"; DROP TABLE y; --").check().is_err());
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tables {
    schema: Option<String>,
    prefix: Option<String>,
    colocated_with: Option<String>,
    /// Indexed by [`TableKind`].
    names: [Cow<'static, str>; TableKind::ALL.len()],
}

impl Default for Tables {
    fn default() -> Self {
        Self {
            schema: None,
            prefix: None,
            colocated_with: None,
            names: std::array::from_fn(|index| TableKind::ALL[index].names().0.into()),
        }
    }
}

impl Tables {
    /// The maximum length of a name, in bytes. PostgreSQL allows 63, and the name of an index adds a suffix.
    pub const MAX_BYTES: usize = 48;

    /// Sets the schema. Defaults to the connection's own schema, which is looked up once at startup.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::schema::Tables;
    /// # use inbox_core::*;
    /// let tables = Tables::default().schema("messaging");
    /// assert_eq!(tables.schema_name(), Some("messaging"));
    /// ```
    #[must_use]
    pub fn schema(mut self, name: impl Into<String>) -> Self {
        self.schema = Some(name.into());
        self
    }

    /// Sets the prefix of all table names, so that a second inbox can use the same schema.
    ///
    /// The tables are then named `{prefix}_processed`, `{prefix}_outbox` and so on. The prefix `inbox` gives the
    /// default names.
    ///
    /// The prefix can have up to 35 bytes. It replaces a name that was set with [`processed`](Self::processed).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::schema::{TableKind, Tables};
    /// # use inbox_core::*;
    /// let tables = Tables::default().prefix("billing");
    /// assert_eq!(tables.name(TableKind::DeadLetters), "billing_dead_letters");
    /// ```
    #[must_use]
    pub fn prefix(mut self, prefix: &str) -> Self {
        for (name, kind) in self.names.iter_mut().zip(TableKind::ALL) {
            let (default, suffix) = kind.names();
            *name = match prefix {
                // Otherwise this inbox would share most of the default tables, but not their claims.
                "inbox" => default.into(),
                _ => format!("{prefix}_{suffix}").into(),
            };
        }
        self.prefix = Some(prefix.to_owned());
        self
    }

    /// Sets the name of the table of claims, for example to keep an existing one. Defaults to
    /// `inbox_processed_messages`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::schema::{TableKind, Tables};
    /// # use inbox_core::*;
    /// let tables = Tables::default().processed("handled_events");
    /// assert_eq!(tables.name(TableKind::Processed), "handled_events");
    /// ```
    #[must_use]
    pub fn processed(mut self, name: impl Into<String>) -> Self {
        self.names[TableKind::Processed as usize] = name.into().into();
        self
    }

    /// Makes the migration distribute the claims by tenant on Citus, next to the rows of your distributed `table`.
    ///
    /// `table` is a name as you would write it in SQL, such as `shop.orders`. Its distribution column must hold the
    /// tenant, as text, an integer or a UUID. Only migrations read this setting: an inbox finds out at startup where
    /// its claims are. By default, they stay on the coordinator.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::schema::Tables;
    /// # use inbox_core::*;
    /// let tables = Tables::default().colocate_with("orders");
    /// assert_eq!(tables.colocated_with(), Some("orders"));
    /// ```
    #[must_use]
    pub fn colocate_with(mut self, table: impl Into<String>) -> Self {
        self.colocated_with = Some(table.into());
        self
    }

    /// Returns the table that was passed to [`colocate_with`](Self::colocate_with).
    #[must_use]
    pub fn colocated_with(&self) -> Option<&str> {
        self.colocated_with.as_deref()
    }

    /// Returns the schema, if one was set.
    #[must_use]
    pub fn schema_name(&self) -> Option<&str> {
        self.schema.as_deref()
    }

    /// Returns the name of a table, without its schema.
    #[must_use]
    pub fn name(&self, table: TableKind) -> &str {
        &self.names[table as usize]
    }

    /// Checks the names. The inbox does this itself before it sends any statement.
    ///
    /// # Errors
    ///
    /// Returns an error if a name is not allowed, or if two tables have the same name.
    pub fn check(&self) -> Result<(), InvalidTableNames> {
        let (schema, prefix) = (self.schema.as_deref(), self.prefix.as_deref());
        let processed = self.name(TableKind::Processed);
        let of_schema = schema.and_then(|name| problem_of("schema name", name, Self::MAX_BYTES));
        let of_tables = prefix
            .and_then(|prefix| problem_of("table prefix", prefix, MAX_PREFIX_BYTES))
            .or_else(|| problem_of("table name", processed, Self::MAX_BYTES));
        // SQLite, and MySQL on some systems, ignore the case of table names.
        let namesakes = self
            .names
            .iter()
            .filter(|name| name.eq_ignore_ascii_case(processed));
        let clash = (namesakes.count() > 1)
            .then(|| format!("the table of claims and another table are both named {processed:?}"));
        let problems = Vec::from_iter([of_schema, of_tables, clash].into_iter().flatten());
        if problems.is_empty() {
            Ok(())
        } else {
            Err(InvalidTableNames(problems))
        }
    }
}

fn problem_of(role: &str, name: &str, max_bytes: usize) -> Option<String> {
    let is_forbidden =
        |c: &char| c.is_control() || matches!(c, '"' | '\'' | '`' | ';' | '\\' | '[' | ']');
    let reason = if name.trim().is_empty() {
        "it is empty".to_owned()
    } else if name.len() > max_bytes {
        format!(
            "it has {} bytes, at most {max_bytes} are allowed",
            name.len()
        )
    } else {
        format!("it contains {:?}", name.chars().find(is_forbidden)?)
    };
    Some(format!("the {role} {name:?} cannot be used: {reason}"))
}

/// The error returned when a schema name, table prefix or table name is invalid.
///
/// # Examples
///
/// ```
/// # use inbox_core::schema::Tables;
/// if let Err(error) = Tables::default().processed("").check() {
///     println!("{error}");
/// }
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct InvalidTableNames(Vec<String>);

crate::debug_as_display!(InvalidTableNames);

impl InvalidTableNames {
    /// Returns a description of each problem.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_work_and_dangerous_ones_are_rejected() {
        for name in ["order", "In Box", "inbox", "größe"] {
            assert!(Tables::default().processed(name).check().is_ok(), "{name}");
        }
        assert!(
            Tables::default()
                .schema("my-app")
                .processed("inbox")
                .check()
                .is_ok()
        );
        for name in [
            "x\"; DROP TABLE y; --",
            "",
            " ",
            &"a".repeat(200),
            "a;b",
            "a\0b",
            "a\nb",
            "a'b",
            "a`b",
        ] {
            let problems = Tables::default().processed(name).check().unwrap_err();
            assert_eq!(problems.problems().len(), 1, "{name}");
        }
    }

    #[test]
    fn a_prefix_names_every_table_and_leaves_room_for_the_longest_name() {
        let tables = Tables::default().prefix(&"p".repeat(MAX_PREFIX_BYTES));
        assert!(tables.check().is_ok());
        for &kind in TableKind::ALL {
            let name = tables.name(kind);
            assert!(name.ends_with(kind.names().1) && name.len() <= Tables::MAX_BYTES);
        }
        for prefix in ["a;b", &"p".repeat(MAX_PREFIX_BYTES + 1)] {
            let problems = Tables::default().prefix(prefix).check().unwrap_err();
            assert_eq!(problems.problems().len(), 1, "{prefix}");
        }
    }

    #[test]
    fn duplicate_table_names_are_rejected() {
        let problems = Tables::default()
            .processed("Inbox_Attempts")
            .check()
            .unwrap_err();
        assert!(problems.to_string().contains("both named"), "{problems}");
    }
}
