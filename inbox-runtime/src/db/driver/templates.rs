//! Loads the statements in the crate's `sql` folder, whose README describes the format.

use std::collections::HashMap;

use super::table_names::TableNames;

/// Concatenates the SQL files of one database.
macro_rules! sql_files {
    ($database:literal) => {
        concat!(
            include_str!(concat!("../../../sql/", $database, "/claim.sql")),
            include_str!(concat!("../../../sql/", $database, "/failures.sql")),
            include_str!(concat!("../../../sql/", $database, "/stored.sql")),
            include_str!(concat!("../../../sql/", $database, "/outbox.sql")),
        )
    };
}
pub(in crate::db) use sql_files;

/// Declares a struct with a [`Template`] for each named statement.
macro_rules! templates {
    ($(#[$doc:meta])* $set:ident { $($name:ident),* $(,)? }) => {
        $(#[$doc])*
        pub(crate) struct $set {
            $(pub(in crate::db) $name: $crate::db::driver::templates::Template,)*
        }

        impl $set {
            pub(in crate::db) fn load(files: &$crate::db::driver::templates::SqlFiles<'_>) -> sqlx::Result<Self> {
                Ok(Self { $($name: files.template(stringify!($name))?,)* })
            }
        }

        impl std::fmt::Debug for $set {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($set)).finish_non_exhaustive()
            }
        }
    };
}
pub(in crate::db) use templates;

templates! {
    /// The statements that every database has.
    SharedSql {
        watermark, count_attempt, park, dead_letter,
        find_copies, renew, end_lease, mark_done,
        take_pending, take_due, take_blocked,
        record_sent_unblocked, record_sent, record_postponed, record_retry, record_dead, record_blocked,
    }
}

templates! {
    /// The statements that store and lease messages on databases without arrays.
    RowwiseSql { store, store_row, store_scheduled_row, due_rows, select_due, lease }
}

/// The statements of one database, and the values of the placeholders that are known at startup.
pub(in crate::db) struct SqlFiles<'a> {
    /// The lines of each statement, by its name.
    sections: HashMap<&'static str, &'static str>,
    values: Vec<(&'a str, &'a str)>,
}

impl<'a> SqlFiles<'a> {
    pub(in crate::db) fn new(text: &'static str, tables: &'a TableNames) -> Self {
        let values = vec![
            ("processed", &*tables.processed),
            ("partitioned", &*tables.partitioned),
            ("consumers", &*tables.consumers),
            ("attempts", &*tables.attempts),
            ("dead_letters", &*tables.dead_letters),
            ("messages", &*tables.messages),
            ("outbox", &*tables.outbox),
            ("relay", &*tables.relay),
            ("steps", &*tables.steps),
        ];
        let sections = HashMap::new();
        Self { sections, values }.extended(text)
    }

    /// Adds statements, which replace those with the same name.
    pub(in crate::db) fn extended(mut self, text: &'static str) -> Self {
        self.sections
            .extend(text.split("-- name: ").filter_map(|section| {
                let (heading, body) = section.split_once('\n')?;
                Some((heading.trim_end(), body))
            }));
        self
    }

    /// Sets the value of one more placeholder.
    pub(in crate::db) fn with(mut self, placeholder: &'a str, value: &'a str) -> Self {
        self.values.push((placeholder, value));
        self
    }

    /// Returns the statement with this name, on one line and without comments.
    pub(in crate::db) fn template(&self, name: &str) -> sqlx::Result<Template> {
        let section = self.sections.get(name);
        let missing = || sqlx::Error::Protocol(format!("no SQL file has a statement named {name}"));
        let mut sql = String::new();
        for line in section.ok_or_else(missing)?.lines().map(str::trim) {
            if line.is_empty() || line.starts_with("--") {
                continue;
            }
            if !(sql.is_empty() || sql.ends_with('(') || line.starts_with(')')) {
                sql.push(' ');
            }
            sql.push_str(line);
        }
        Ok(Template::parse(sql.trim_end_matches(';'), &self.values))
    }
}

/// A statement with its table names filled in. Values are never searched for placeholders, so they may contain braces.
pub(in crate::db) struct Template {
    /// Each remaining placeholder, after the text that precedes it.
    parts: Vec<(String, String)>,
    end: String,
}

impl Template {
    pub(in crate::db) fn parse(mut sql: &str, values: &[(&str, &str)]) -> Self {
        let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        let (mut parts, mut text) = (Vec::new(), String::new());
        while let Some((before, after)) = sql.split_once('{') {
            text.push_str(before);
            let Some((name, rest)) = after.split_once('}').filter(|(name, _)| is_name(name)) else {
                text.push('{');
                sql = after;
                continue;
            };
            match value_of(name, values) {
                Some(value) => text.push_str(value),
                None => parts.push((std::mem::take(&mut text), name.to_owned())),
            }
            sql = rest;
        }
        Self {
            parts,
            end: text + sql,
        }
    }

    /// Fills in the remaining placeholders. One without a value is left in place, so that the server rejects it.
    pub(in crate::db) fn fill(&self, values: &[(&str, &str)]) -> String {
        let mut sql =
            String::with_capacity(self.parts.first().map_or(0, |(text, _)| 2 * text.len()));
        for (text, name) in &self.parts {
            match value_of(name, values) {
                Some(value) => sql.extend([text, value]),
                None => sql.extend([text, "{", name, "}"]),
            }
        }
        sql + &self.end
    }

    /// Returns a statement that has no remaining placeholders.
    pub(in crate::db) fn text(&self) -> String {
        self.fill(&[])
    }
}

fn value_of<'v>(name: &str, values: &[(&str, &'v str)]) -> Option<&'v str> {
    values
        .iter()
        .find(|(key, _)| *key == name)
        .map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_dropped_and_values_are_not_searched_for_placeholders() {
        let text = "-- name: one_more\nSELECT 2;\n-- name: one\n-- Not {sent}.\nSELECT '{10}', f(\n    {a}, {b}\n)\nFROM {table};\n\n-- Next file.\n";
        let files = SqlFiles {
            sections: HashMap::new(),
            values: vec![("table", "\"{a} -- x\"")],
        };
        let files = files.extended(text);
        assert_eq!(
            files
                .template("one")
                .unwrap()
                .fill(&[("a", "'{b}'"), ("b", "2")]),
            "SELECT '{10}', f('{b}', 2) FROM \"{a} -- x\""
        );
        assert!(files.template("two").is_err());
    }
}
