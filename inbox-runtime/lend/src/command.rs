//! Recognizes the statements that must not reach the server as they are, by their tokens alone.
//!
//! A text may hold several statements, and a `COMMIT` among them would commit the claim with half of the effects.
//! Finding their starts needs only the rules for quotes and comments, from section 4.1 of PostgreSQL's manual.

/// The isolation levels as `SHOW` prints them, from the lowest.
pub(crate) const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Diesel sends these when it connects. sqlx has set both.
const SETUP: [&str; 2] = [SET_UTC, "SET CLIENT_ENCODING TO 'UTF8'"];
pub(crate) const SET_UTC: &str = "SET TIME ZONE 'UTC'";

const COPY: &str =
    "COPY; use INSERT or SELECT, or call `copy_in_raw` on the handler's `tx` outside the loan";

const SESSION_LOCKS: [&str; 4] = [
    "pg_advisory_lock",
    "pg_advisory_lock_shared",
    "pg_try_advisory_lock",
    "pg_try_advisory_lock_shared",
];

/// deadpool-postgres recycles a connection with this. It would erase a tenant's setting, and the guard that keeps the
/// inbox's session read-only.
const RESET: &str = "CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ALL; UNLISTEN *; \
    SELECT pg_advisory_unlock_all(); DISCARD TEMP; DISCARD SEQUENCES;";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    /// A text without a statement, which pools send as a ping.
    Empty,
    /// A statement that has no effect on a new connection.
    Setup(String),
    /// A pool's reset, which is ignored.
    Reset,
    Begin(Modes),
    SetTransaction(Modes),
    Commit,
    Rollback,
    /// `SAVEPOINT`, `RELEASE` or `ROLLBACK TO`, with a name that the loan does not use.
    Savepoint(String),
    /// What is not supported, and the remedy.
    Refused(String),
    Other(String),
}

/// The options of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Modes {
    /// A position in [`LEVELS`].
    pub(crate) isolation: usize,
    pub(crate) is_read_only: bool,
}

/// Returns at least one command. The text stays in one piece if all of its statements are ordinary.
pub(crate) fn commands(text: &str) -> Vec<Command> {
    if SETUP.contains(&text) {
        return vec![Command::Setup(text.to_owned())];
    }
    if text == RESET {
        return vec![Command::Reset];
    }
    let statements = statements(text);
    if statements.is_empty() {
        return vec![Command::Empty];
    }
    if statements.iter().all(|sql| recognize(sql).is_none()) {
        return vec![Command::Other(text.to_owned())];
    }
    let command = |sql: &str| recognize(sql).unwrap_or_else(|| Command::Other(sql.to_owned()));
    statements.into_iter().map(command).collect()
}

fn recognize(sql: &str) -> Option<Command> {
    // No statement below has more, and an INSERT can have millions.
    let words = tokens(sql)
        .filter(|token| is_word(token) && *token != ",")
        .take(16);
    let words = Vec::from_iter(words.map(str::to_ascii_uppercase));
    let mut words = Vec::from_iter(words.iter().map(String::as_str));
    // These words are optional.
    if let [
        "BEGIN" | "COMMIT" | "END" | "ROLLBACK" | "ABORT",
        "WORK" | "TRANSACTION",
        ..,
    ]
    | ["SET", "SESSION", ..] = words[..]
    {
        words.remove(1);
    }
    Some(match &words[..] {
        ["BEGIN", rest @ ..] | ["START", "TRANSACTION", rest @ ..] => Command::Begin(modes(rest)?),
        // A custom setting can have a keyword as its prefix, as in `transaction.id`.
        ["SET", prefix, ".", name, ..] => {
            let name = format!("{prefix}.{name}").to_lowercase();
            Command::Refused(lasting_setting(&format!("SET {name} ..")))
        }
        ["SET", "TRANSACTION", rest @ ..] => Command::SetTransaction(modes(rest)?),
        ["SET", "LOCAL" | "CONSTRAINTS", ..] => return None,
        // The value may be a user's data, so the error has only the name.
        ["SET", name, ..] => {
            Command::Refused(lasting_setting(&format!("SET {} ..", name.to_lowercase())))
        }
        ["RESET", "ALL"] => Command::Refused(lasting_setting("RESET ALL")),
        ["COMMIT" | "END"] | ["COMMIT" | "END", "AND", "NO", "CHAIN"] => Command::Commit,
        ["ROLLBACK" | "ABORT"] | ["ROLLBACK" | "ABORT", "AND", "NO", "CHAIN"] => Command::Rollback,
        // All versions of sqlx use the same names. A rollback would stop at the driver's savepoint instead of ours.
        ["SAVEPOINT" | "RELEASE", ..] | ["ROLLBACK", "TO", ..] => {
            Command::Savepoint(sql.replace("_sqlx_savepoint_", "_lent_savepoint_"))
        }
        ["COMMIT" | "END" | "ROLLBACK" | "ABORT", ..] | ["PREPARE", "TRANSACTION", ..] => {
            Command::Refused("two-phase commit or AND CHAIN; use a plain COMMIT or ROLLBACK".into())
        }
        ["COPY", ..] => Command::Refused(COPY.into()),
        ["LISTEN", ..] => Command::Refused(
            "LISTEN; listen on a connection of your own, outside the handler".into(),
        ),
        _ => Command::Refused(lasting_state(sql)?),
    })
}

/// Describes a refused `SET` or `RESET`. Later messages would inherit it, and might write as this message's tenant.
pub(crate) fn lasting_setting(statement: &str) -> String {
    format!(
        "`{statement}`, which would outlive it; use SET LOCAL, name a transaction's options in BEGIN, or configure the \
         inbox's pool instead"
    )
}

/// Describes a call or a temporary object that belongs to the session, if the statement has one.
fn lasting_state(sql: &str) -> Option<String> {
    const TEMP: [&str; 2] = ["temp", "temporary"];
    let is = |word: &str, names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(word));
    // For each open parenthesis, whether it has the arguments of `set_config`.
    let mut calls = Vec::new();
    let (mut recent, mut has_lasting_table) = ([""; 4], false);
    for word in tokens(sql).filter(|token| is_word(token)) {
        recent = [recent[1], recent[2], recent[3], word];
        match recent {
            [.., function, "("] => {
                let function = function.trim_matches('"');
                // The unlock would precede the real commit, so the next holder would read the old rows.
                if is(function, &SESSION_LOCKS) {
                    let local = function.to_lowercase().replace("_lock", "_xact_lock");
                    return Some(format!(
                        "`{function}`, whose lock belongs to the session; use `{local}`"
                    ));
                }
                calls.push(is(function, &["set_config"]));
            }
            [_, before, last, ")"] => {
                let is_set_config = calls.pop() == Some(true);
                if is_set_config && before == "," && is(last, &["false"]) {
                    return Some("`set_config(.., false)`, which would outlive it; use `set_config(.., true)`".into());
                }
            }
            [_, before, temp, kind]
                if is(temp, &TEMP)
                    && is(before, &["create", "replace"])
                    && is(kind, &["view", "sequence"]) =>
            {
                return Some(
                    "a temporary view or sequence, which would outlive it; create a permanent one"
                        .into(),
                );
            }
            // The driver's COMMIT drops nothing, so its next transaction would silently find the earlier rows.
            [temp, table, _, not]
                if has_lasting_table
                    && is(temp, &TEMP)
                    && is(table, &["table"])
                    && is(not, &["not"]) =>
            {
                return Some(
                    "reusing a temporary table; omit IF NOT EXISTS, use ON COMMIT DROP, and drop the table before you \
                     create it again".into());
            }
            // `temp` is also a valid name, as in `INSERT INTO temp` and `SELECT 1 INTO temp FROM t`.
            [first, before, temp, after] if is(temp, &TEMP) => {
                has_lasting_table |= if is(before, &["into"]) {
                    !is(first, &["insert", "merge"]) && !is(after, &["from", "."])
                } else {
                    is(before, &["create", "local", "global"]) && is(after, &["table"])
                };
            }
            [first, second, schema, "."] if is(schema, &["pg_temp"]) => {
                has_lasting_table |=
                    is(first, &["create", "not"]) && is(second, &["table", "exists"]);
            }
            [.., commit, drop] if is(commit, &["commit"]) && is(drop, &["drop"]) => {
                has_lasting_table = false
            }
            _ => {}
        }
    }
    has_lasting_table.then(|| {
        "a temporary table that would outlive it; use CREATE TEMP TABLE with ON COMMIT DROP".into()
    })
}

/// Returns `None` for anything else, such as a syntax error, which the server then reports.
fn modes(mut words: &[&str]) -> Option<Modes> {
    let mut modes = Modes::default();
    while !words.is_empty() {
        words = match words {
            [
                "ISOLATION",
                "LEVEL",
                "READ",
                "COMMITTED" | "UNCOMMITTED",
                rest @ ..,
            ] => rest,
            ["ISOLATION", "LEVEL", "REPEATABLE", "READ", rest @ ..] => {
                modes.isolation = 1;
                rest
            }
            ["ISOLATION", "LEVEL", "SERIALIZABLE", rest @ ..] => {
                modes.isolation = 2;
                rest
            }
            ["READ", access @ ("ONLY" | "WRITE"), rest @ ..] => {
                modes.is_read_only = *access == "ONLY";
                rest
            }
            ["DEFERRABLE", rest @ ..] | ["NOT", "DEFERRABLE", rest @ ..] => rest,
            _ => return None,
        };
    }
    Some(modes)
}

/// Splits a text at its semicolons, and leaves out the parts without a statement.
fn statements(text: &str) -> Vec<&str> {
    let (mut statements, mut start, mut end) = (Vec::new(), 0, 0);
    for token in tokens(text) {
        end += token.len();
        if token == ";" {
            statements.push(&text[start..end - 1]);
            start = end;
        }
    }
    statements.push(&text[start..]);
    statements.retain(|sql| tokens(sql).any(is_word));
    statements
}

/// Returns `false` for spaces and comments.
pub(crate) fn is_word(token: &str) -> bool {
    !matches!(
        token.as_bytes(),
        [b' ' | b'\t'..=b'\r'] | [b'-', b'-', ..] | [b'/', b'*', ..]
    )
}

pub(crate) fn tokens(mut sql: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        // An unterminated token takes the rest.
        let token;
        (token, sql) = sql.split_at_checked(token_length(sql).unwrap_or(sql.len()))?;
        (!token.is_empty()).then_some(token)
    })
}

fn token_length(sql: &str) -> Option<usize> {
    let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii();
    let quoted = |quote: &str| Some(sql.strip_prefix(quote)?.find(quote)? + 2 * quote.len());
    match sql.as_bytes() {
        [b'-', b'-', ..] => sql.find(['\n', '\r']),
        [b'/', b'*', ..] => comment_length(sql.as_bytes()),
        // A doubled quote reads as two tokens, which does no harm.
        [b'\'', ..] => quoted("'"),
        [b'"', ..] => quoted("\""),
        [b'E' | b'e', b'\'', ..] => escape_string_length(sql.as_bytes()),
        [b'$', b'0'..=b'9', ..] => Some(1),
        [b'$', ..] => match sql[1..].trim_start_matches(is_letter) {
            rest if rest.starts_with('$') => quoted(&sql[..=sql.len() - rest.len()]),
            _ => Some(1),
        },
        _ if sql.starts_with(is_letter) => sql.find(|c| !is_letter(c) && c != '$'),
        _ => Some(1),
    }
}

/// These comments nest.
fn comment_length(sql: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (2, 1_usize);
    while depth > 0 {
        (at, depth) = match sql.get(at..at + 2)? {
            b"/*" => (at + 2, depth + 1),
            b"*/" => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    Some(at)
}

fn escape_string_length(sql: &[u8]) -> Option<usize> {
    let mut at = 2;
    loop {
        at += match sql.get(at..)? {
            [b'\\', ..] | [b'\'', b'\'', ..] => 2,
            [b'\'', ..] => return Some(at + 1),
            _ => 1,
        };
    }
}

#[cfg(test)]
mod tests {
    use Command::{Begin, Commit, Empty, Other, Refused, Rollback, Savepoint, SetTransaction};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_spelling_of_a_command_is_recognized() {
        let modes = |isolation, is_read_only| Modes {
            isolation,
            is_read_only,
        };
        for (text, command) in [
            (" ; -- ping", Empty),
            ("begin work;", Begin(modes(0, false))),
            (
                "START TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY, NOT DEFERRABLE",
                Begin(modes(1, true)),
            ),
            (
                "BEGIN TRANSACTION READ WRITE ISOLATION LEVEL SERIALIZABLE",
                Begin(modes(2, false)),
            ),
            (
                "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED",
                SetTransaction(modes(0, false)),
            ),
            ("/* a /* nested */ comment */ Commit", Commit),
            ("-- a comment\rEND\x0btransaction AND NO CHAIN", Commit),
            ("abort", Rollback),
            (
                "SET LOCAL search_path = a",
                Other("SET LOCAL search_path = a".into()),
            ),
            (
                "ROLLBACK WORK TO _sqlx_savepoint_2",
                Savepoint("ROLLBACK WORK TO _lent_savepoint_2".into()),
            ),
        ] {
            assert_eq!(commands(text), [command], "{text}");
        }
        for text in [
            "COMMIT AND CHAIN",
            "PREPARE TRANSACTION 'a'",
            "ROLLBACK PREPARED 'a'",
            "copy t to stdout",
            "set session search_path to a",
            "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
            "SET default_transaction_isolation = serializable",
            "RESET ALL",
        ] {
            assert!(matches!(commands(text)[..], [Refused(_)]), "{text}");
        }
    }

    #[test]
    fn a_commit_is_found_after_a_statement_but_not_inside_one() {
        for sql in [
            "SELECT '; COMMIT', 'it''s; COMMIT', '\\'",
            "SELECT E'\\'; COMMIT', e'''\\'; COMMIT;\\\\'",
            "SELECT 1 AS \"; COMMIT;\", date'\\', $1, a$b$",
            "DO $$ BEGIN NULL; END; $$",
            "DO $é$ BEGIN PERFORM $$; END; $é$",
            "SELECT 1 /* ; COMMIT; /* ' */ ; END; */ -- ' ; COMMIT\n",
        ] {
            assert_eq!(commands(sql), [Other(sql.into())]);
            let twice = format!("{sql};{sql};");
            assert_eq!(commands(&twice), [Other(twice.clone())]);
            assert_eq!(
                commands(&format!("{sql};COMMIT")),
                [Other(sql.into()), Commit]
            );
        }
    }

    proptest! {
        #[test]
        fn the_tokens_of_any_text_add_up_to_it(text in r#"[-/*'"$\\;Ee1é \n]{0,12}"#) {
            prop_assert_eq!(String::from_iter(tokens(&text)), text.as_str());
            prop_assert!(!commands(&text).is_empty());
        }
    }
}
