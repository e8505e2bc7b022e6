//! The names of the tables, and which names are allowed.

use crate::database::Database;

/// The names of the framework's tables and of the schema that they live in.
///
/// A name may be anything the database accepts between quotes: `order`, `In Box` and `my-app` work. Refused
/// are names that are empty, longer than [`Tables::MAX_BYTES`], or contain quotes, semicolons, backslashes or
/// control characters.
///
/// ```
/// use inbox_core::Tables;
///
/// let tables = Tables::default().schema("my-app").processed("inbox");
/// assert!(tables.check().is_ok());
/// assert!(Tables::default().processed("x\"; DROP TABLE y; --").check().is_err());
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tables {
    schema: Option<String>,
    processed: String,
    dead_letters: String,
    attempts: String,
    messages: String,
    locks: String,
    audit: String,
    outbox: String,
    steps: String,
    reports: String,
    consumers: String,
    migrations: String,
}

impl Default for Tables {
    fn default() -> Self {
        Self {
            schema: None,
            processed: "inbox_processed_messages".to_owned(),
            dead_letters: "inbox_dead_letters".to_owned(),
            attempts: "inbox_attempts".to_owned(),
            messages: "inbox_messages".to_owned(),
            locks: "inbox_locks".to_owned(),
            audit: "inbox_audit".to_owned(),
            outbox: "inbox_outbox".to_owned(),
            steps: "inbox_steps".to_owned(),
            reports: "inbox_reports".to_owned(),
            consumers: "inbox_consumers".to_owned(),
            migrations: "_inbox_migrations".to_owned(),
        }
    }
}

impl Tables {
    /// The longest name, in bytes: PostgreSQL cuts at 63, and names of indexes are made by adding to it.
    pub const MAX_BYTES: usize = 48;

    /// Sets the schema. Without one the connection's own default is looked up once, at start-up.
    #[must_use]
    pub fn schema(mut self, name: impl Into<String>) -> Self {
        self.schema = Some(name.into());
        self
    }

    /// Names the table of claims (default `inbox_processed_messages`).
    #[must_use]
    pub fn processed(mut self, name: impl Into<String>) -> Self {
        self.processed = name.into();
        self
    }

    /// Names the table of dead letters (default `inbox_dead_letters`).
    #[must_use]
    pub fn dead_letters(mut self, name: impl Into<String>) -> Self {
        self.dead_letters = name.into();
        self
    }

    /// Names the table of counted failures (default `inbox_attempts`).
    #[must_use]
    pub fn attempts(mut self, name: impl Into<String>) -> Self {
        self.attempts = name.into();
        self
    }

    /// Names the table of stored and parked messages (default `inbox_messages`).
    #[must_use]
    pub fn messages(mut self, name: impl Into<String>) -> Self {
        self.messages = name.into();
        self
    }

    /// Names the table whose rows serve as locks (default `inbox_locks`). Inboxes may share it.
    #[must_use]
    pub fn locks(mut self, name: impl Into<String>) -> Self {
        self.locks = name.into();
        self
    }

    /// Names the table that records the changes of operators (default `inbox_audit`). Inboxes may share it.
    #[must_use]
    pub fn audit(mut self, name: impl Into<String>) -> Self {
        self.audit = name.into();
        self
    }

    /// Names the table of messages to publish (default `inbox_outbox`). All of them go to one broker.
    #[must_use]
    pub fn outbox(mut self, name: impl Into<String>) -> Self {
        self.outbox = name.into();
        self
    }

    /// Names the table with the answers of steps (default `inbox_steps`).
    #[must_use]
    pub fn steps(mut self, name: impl Into<String>) -> Self {
        self.steps = name.into();
        self
    }

    /// Names the table in which inboxes report to operators (default `inbox_reports`).
    #[must_use]
    pub fn reports(mut self, name: impl Into<String>) -> Self {
        self.reports = name.into();
        self
    }

    /// Sets the name of the table with one record per consumer. Defaults to `inbox_consumers`.
    #[must_use]
    pub fn consumers(mut self, name: impl Into<String>) -> Self {
        self.consumers = name.into();
        self
    }

    /// Names the ledger of our own migrations (default `_inbox_migrations`).
    #[must_use]
    pub fn migrations(mut self, name: impl Into<String>) -> Self {
        self.migrations = name.into();
        self
    }

    /// Names all tables `{prefix}_processed`, `{prefix}_outbox` and so on: for a second inbox in the same schema.
    #[must_use]
    pub fn prefix(self, prefix: &str) -> Self {
        let named = |table| format!("{prefix}_{table}");
        Self {
            schema: self.schema,
            processed: named("processed"),
            dead_letters: named("dead_letters"),
            attempts: named("attempts"),
            messages: named("messages"),
            locks: named("locks"),
            audit: named("audit"),
            outbox: named("outbox"),
            steps: named("steps"),
            reports: named("reports"),
            consumers: named("consumers"),
            migrations: named("migrations"),
        }
    }

    /// The schema that was asked for.
    #[must_use]
    pub fn schema_name(&self) -> Option<&str> {
        self.schema.as_deref()
    }

    /// The name of the table of claims.
    #[must_use]
    pub fn processed_name(&self) -> &str {
        &self.processed
    }

    /// The name of the table of dead letters.
    #[must_use]
    pub fn dead_letters_name(&self) -> &str {
        &self.dead_letters
    }

    /// The name of the table of counted failures.
    #[must_use]
    pub fn attempts_name(&self) -> &str {
        &self.attempts
    }

    /// The name of the table of stored and parked messages.
    #[must_use]
    pub fn messages_name(&self) -> &str {
        &self.messages
    }

    /// The name of the table whose rows serve as locks.
    #[must_use]
    pub fn locks_name(&self) -> &str {
        &self.locks
    }

    /// The name of the audit table.
    #[must_use]
    pub fn audit_name(&self) -> &str {
        &self.audit
    }

    /// The name of the outbox.
    #[must_use]
    pub fn outbox_name(&self) -> &str {
        &self.outbox
    }

    /// The name of the table of steps.
    #[must_use]
    pub fn steps_name(&self) -> &str {
        &self.steps
    }

    /// The name of the table of reports.
    #[must_use]
    pub fn reports_name(&self) -> &str {
        &self.reports
    }

    /// The name of the table of consumers.
    #[must_use]
    pub fn consumers_name(&self) -> &str {
        &self.consumers
    }

    /// The name of the ledger of migrations.
    #[must_use]
    pub fn migrations_name(&self) -> &str {
        &self.migrations
    }

    /// Checks every name.
    ///
    /// # Errors
    ///
    /// [`InvalidTableNames`] lists all that cannot be used. No statement is sent before this has passed.
    pub fn check(&self) -> Result<(), InvalidTableNames> {
        let mut problems = Vec::new();
        let tables = self.all();
        for (role, name) in self
            .schema
            .iter()
            .map(|schema| ("schema", schema.as_str()))
            .chain(tables)
        {
            if let Some(problem) = problem_of(name) {
                problems.push(format!(
                    "the {role} name {name:?} cannot be used: {problem}"
                ));
            }
        }
        for (position, (role, name)) in tables.iter().enumerate() {
            for (other_role, other) in tables.iter().skip(position + 1) {
                // SQLite and MySQL (on some systems) compare table names without regard to case.
                if name.eq_ignore_ascii_case(other) {
                    problems.push(format!(
                        "the {role} and the {other_role} are both named {name:?}"
                    ));
                }
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(InvalidTableNames(problems))
        }
    }

    /// What each table is, and its name.
    #[doc(hidden)]
    #[must_use]
    pub const fn all(&self) -> [(&'static str, &str); 11] {
        [
            ("table of claims", self.processed.as_str()),
            ("table of dead letters", self.dead_letters.as_str()),
            ("table of attempts", self.attempts.as_str()),
            ("table of stored messages", self.messages.as_str()),
            ("table of locks", self.locks.as_str()),
            ("audit table", self.audit.as_str()),
            ("outbox", self.outbox.as_str()),
            ("table of steps", self.steps.as_str()),
            ("table of reports", self.reports.as_str()),
            ("table of consumers", self.consumers.as_str()),
            ("ledger of migrations", self.migrations.as_str()),
        ]
    }
}

/// Quotes a table name, with the configured schema if there is one.
#[must_use]
pub fn as_configured<Db: Database>(tables: &Tables, name: &str) -> String {
    match tables.schema_name() {
        Some(schema) => format!("{}.{}", Db::quoted(schema), Db::quoted(name)),
        None => Db::quoted(name),
    }
}

fn problem_of(name: &str) -> Option<String> {
    if name.trim().is_empty() {
        return Some("it is empty".to_owned());
    }
    if name.len() > Tables::MAX_BYTES {
        return Some(format!(
            "it has {} bytes, at most {} are allowed",
            name.len(),
            Tables::MAX_BYTES
        ));
    }
    name.chars()
        .find(|c| c.is_control() || matches!(c, '"' | '\'' | '`' | ';' | '\\' | '[' | ']'))
        .map(|c| format!("it contains {c:?}"))
}

/// Names that cannot be used.
#[derive(Clone, PartialEq, Eq)]
pub struct InvalidTableNames(Vec<String>);

crate::debug_in_words!(InvalidTableNames);

impl InvalidTableNames {
    /// One sentence for each name.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        &self.0
    }
}

impl std::fmt::Display for InvalidTableNames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.join("; "))
    }
}

impl std::error::Error for InvalidTableNames {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_work_and_dangerous_ones_are_refused() {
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
    fn tables_of_one_name_are_refused() {
        let problems = Tables::default()
            .processed("Inbox")
            .attempts("inbox")
            .check()
            .unwrap_err();
        assert!(problems.to_string().contains("both named"), "{problems}");
    }
}
