//! Loads the statements in the crate's `sql` folder, whose README describes the format.

use std::collections::HashMap;

use super::table_names::TableNames;

/// The statements that every database starts with.
const SHARED: &str = concat!(
    include_str!("../../../sql/shared/failures.sql"),
    include_str!("../../../sql/shared/stored.sql"),
    include_str!("../../../sql/shared/outbox.sql"),
    include_str!("../../../sql/shared/steps.sql"),
);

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
        watermark, count_attempt, park, dead_letter, letter_row, probe_steps, probe_key, probe_time,
        find_copies, renew, end_lease, insert_rows, new_row, scheduled_row, due_rows, select_due, lease_rows,
        insert_retries, retry_row, followers,
        outbox_columns, take_pending, take_due, take_blocked,
        record_sent_unblocked, record_sent, record_postponed, record_retry, record_dead, record_blocked,
    }
}

/// A database's syntax for the shared statements.
#[derive(Clone, Copy)]
pub(in crate::db) struct Syntax {
    /// Returns the SQL of `@name(arguments)`, or `None` if it is no function of the dialect.
    pub(in crate::db) function: fn(&str, &str) -> Option<String>,
    pub(in crate::db) upsert: fn(String) -> String,
}

/// The statements of one database, and the values of the placeholders that are known at startup.
#[derive(Clone)]
pub(in crate::db) struct SqlFiles<'a> {
    /// The lines of each statement, by its name.
    sections: HashMap<&'static str, &'static str>,
    values: Vec<(&'a str, &'a str)>,
    syntax: Syntax,
}

impl<'a> SqlFiles<'a> {
    pub(in crate::db) fn new(text: &'static str, tables: &'a TableNames, syntax: Syntax) -> Self {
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
        Self {
            sections,
            values,
            syntax,
        }
        .extended(SHARED)
        .extended(text)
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

    /// Returns the statement with this name.
    pub(in crate::db) fn template(&self, name: &str) -> sqlx::Result<Template> {
        let sql = (self.syntax.upsert)(self.section(name)?);
        Ok(Template::parse(&sql, &self.values))
    }

    /// Returns a statement or a fragment, on one line and without comments.
    fn section(&self, name: &str) -> sqlx::Result<String> {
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
        self.expand(sql.trim_end_matches(';'))
    }

    /// Replaces each `@name` with its fragment, or with the dialect's function.
    fn expand(&self, sql: &str) -> sqlx::Result<String> {
        let Some((before, after)) = sql.split_once('@') else {
            return Ok(sql.to_owned());
        };
        let (name, rest) = split_name(after);
        let (arguments, rest) = match rest.strip_prefix('(') {
            Some(rest) => split_outside_parentheses(rest, ')'),
            None => ("", rest),
        };
        let function = (self.syntax.function)(name, &self.expand(arguments)?);
        let text = function.map_or_else(|| self.section(name), Ok)?;
        Ok(format!("{before}{text}{}", self.expand(rest)?))
    }
}

/// Splits off the lowercase name with which `sql` begins.
pub(in crate::db) fn split_name(sql: &str) -> (&str, &str) {
    let end = sql.find(|it: char| !it.is_ascii_lowercase() && it != '_');
    sql.split_at(end.unwrap_or(sql.len()))
}

/// Returns the text before and after the first `separator` that is in no parentheses.
pub(in crate::db) fn split_outside_parentheses(sql: &str, separator: char) -> (&str, &str) {
    let mut depth = 0;
    let is_separator = |character| {
        let is_found = depth == 0 && character == separator;
        depth += i32::from(character == '(') - i32::from(character == ')');
        is_found
    };
    sql.split_once(is_separator).unwrap_or((sql, ""))
}

/// A statement with its table names filled in. Values are never searched for placeholders, so they may contain braces.
#[derive(Debug)]
pub(in crate::db) struct Template {
    /// Each remaining placeholder, after the text that precedes it.
    parts: Vec<(String, String)>,
    end: String,
}

impl Template {
    pub(in crate::db) fn parse(mut sql: &str, values: &[(&str, &str)]) -> Self {
        let (mut parts, mut text) = (Vec::new(), String::new());
        while let Some((before, after)) = sql.split_once('{') {
            text.push_str(before);
            let (name, rest) = split_name(after);
            let Some(rest) = rest.strip_prefix('}') else {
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

    const SYNTAX: Syntax = Syntax {
        function: |name, arguments| (name == "twice").then(|| format!("2 * ({arguments})")),
        upsert: std::convert::identity,
    };

    #[test]
    fn functions_nest_and_a_later_file_replaces_a_fragment() {
        let files = SqlFiles {
            sections: HashMap::new(),
            values: vec![("table", "\"a@b\"")],
            syntax: SYNTAX,
        };
        let files = files
            .extended("-- name: part\n1\n-- name: all\nSELECT @twice(f(@twice(@part), 3)), @part FROM {table};")
            .extended("-- name: part\n{n};\n-- name: typo\n@thrice(1)");
        assert_eq!(
            files.template("all").unwrap().fill(&[("n", "7")]),
            "SELECT 2 * (f(2 * (7), 3)), 7 FROM \"a@b\""
        );
        assert!(files.template("typo").is_err());
    }

    #[test]
    fn comments_are_dropped_and_values_are_not_searched_for_placeholders() {
        let text = "-- name: one_more\nSELECT 2;\n-- name: one\n-- Not {sent}.\nSELECT '{10}', f(\n    {a}, {b}\n)\nFROM {table};\n\n-- Next file.\n";
        let files = SqlFiles {
            sections: HashMap::new(),
            values: vec![("table", "\"{a} -- x\"")],
            syntax: SYNTAX,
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
