//! Ends the driver's local settings at its COMMIT.
//!
//! That only releases a savepoint, which keeps them. The server cannot list custom settings, so their names come from
//! the driver's statements. A function that changes a setting is not noticed.

use inbox_core::__internal::unwatched;
use inbox_core::Tx;
use sqlx::Postgres;

use crate::command::{is_word, tokens};
use crate::failure::Failure;
use crate::forward::Values;

/// The settings that the driver's open transaction may have changed, with their earlier values.
#[derive(Default)]
pub(crate) struct LocalSettings(Vec<(String, Option<String>)>);

impl LocalSettings {
    /// Reads the settings that a statement is about to change.
    pub(crate) async fn save(
        &mut self,
        tx: &mut Tx<Postgres>,
        sql: &str,
        values: &Values,
    ) -> Result<(), Failure> {
        for name in names(sql, values) {
            let name = name.ok_or_else(|| {
                Failure::refused("`set_config` with a computed name in a transaction; use a literal or a parameter")
            })?;
            if self.0.iter().all(|(saved, _)| *saved != name) {
                let read = sqlx::query_scalar("SELECT current_setting($1, true)").bind(&name);
                let value = read.fetch_one(unwatched(tx)).await?;
                self.0.push((name, value));
            }
        }
        Ok(())
    }

    /// Goes backward, because a role may lack the right to restore what was set before it.
    pub(crate) async fn restore(self, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        for (name, value) in self.0.into_iter().rev() {
            let set = sqlx::query("SELECT set_config($1, $2, true)");
            set.bind(name).bind(value).execute(unwatched(tx)).await?;
        }
        Ok(())
    }
}

/// Returns the names of the settings that a text changes. A name is `None` if only the server can tell it.
fn names(sql: &str, values: &Values) -> Vec<Option<String>> {
    let is_keyword = |token: &str| {
        ["local", "set_config"]
            .iter()
            .any(|it| token.trim_matches('"').eq_ignore_ascii_case(it))
    };
    if !tokens(sql).any(is_keyword) {
        return Vec::new();
    }
    let words = tokens(sql).filter(|it| is_word(it));
    let words = Vec::from_iter(words.map(|it| it.trim_matches('"').to_ascii_lowercase()));
    let words = Vec::from_iter([";"].into_iter().chain(words.iter().map(String::as_str)));
    let name_at = |at| match words[at..] {
        [";", "set", "local", ref rest @ ..] => of_set_local(rest).map(Some),
        ["set_config", "(", ref rest @ ..] => Some(of_argument(rest, values)),
        _ => None,
    };
    (0..words.len()).filter_map(name_at).collect()
}

fn of_set_local(words: &[&str]) -> Option<String> {
    let name = match words {
        ["time", "zone", ..] => "timezone",
        ["session", "authorization", ..] => "session_authorization",
        ["xml", "option", ..] => "xmloption",
        [_, ".", ..] => {
            let parts = words
                .iter()
                .take_while(|it| !matches!(**it, "=" | "to" | "from" | ";"));
            return Some(parts.copied().collect());
        }
        ["schema", ..] => "search_path",
        ["names", ..] => "client_encoding",
        // The savepoint ends these itself.
        [] | ["transaction" | "transaction_read_only", ..] => return None,
        [name, ..] => name,
    };
    Some(name.to_owned())
}

fn of_argument(words: &[&str], values: &Values) -> Option<String> {
    let (name, rest) = match words {
        ["$", number, rest @ ..] => {
            let value = values.get(number.parse::<usize>().ok()?.checked_sub(1)?)?;
            (str::from_utf8(value.as_deref()?).ok()?, rest)
        }
        [literal, rest @ ..] => (literal.strip_prefix('\'')?.strip_suffix('\'')?, rest),
        [] => return None,
    };
    matches!(rest, [",", ..] | [":", ":", _, ",", ..]).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_local_setting_is_named() {
        let values = vec![None, Some("App.Tenant".into())];
        for (sql, expected) in [
            (
                "set local search_path = a; SET LOCAL ROLE b",
                &[Some("search_path"), Some("role")][..],
            ),
            (
                "SET LOCAL app.tenant TO 'a'; SET LOCAL \"app.user\" = 1",
                &[Some("app.tenant"), Some("app.user")],
            ),
            (
                "SET LOCAL TIME ZONE 'UTC'; SET LOCAL SCHEMA 'a'",
                &[Some("timezone"), Some("search_path")],
            ),
            (
                "SELECT pg_catalog.set_config('a.b', $1, true), set_config($2::text, 'c', true)",
                &[Some("a.b"), Some("app.tenant")],
            ),
            (
                "SELECT set_config('a.' || $1, 'b', true), set_config(name, 'b', true)",
                &[None, None],
            ),
            ("UPDATE t SET local = 'SET LOCAL a = 1'", &[]),
        ] {
            let names = names(sql, &values);
            assert_eq!(
                Vec::from_iter(names.iter().map(Option::as_deref)),
                expected,
                "{sql}"
            );
        }
    }
}
