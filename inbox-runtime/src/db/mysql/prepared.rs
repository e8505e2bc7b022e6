//! Prepares the statements that a session on MariaDB keeps sending as text, which saves the server their parsing.
//!
//! The driver's own prepared statements cannot share a round trip. EXECUTE can, but MySQL takes only variables as its
//! arguments, so it always gets the text.

use sqlx::{MySql, MySqlConnection};

use super::dialect::{Flavor, binary};
use super::errors::number;
use crate::db::driver::dialect::list;
use crate::db::driver::query::{replace_parameters, run};

/// A session that serves only a few messages would lose more by PREPARE and DEALLOCATE than it gains.
const MIN_USES: u32 = 8;

/// Each handler's timeouts can add a few statements, and the server limits their number.
const MAX_STATEMENTS: usize = 24;

#[derive(Debug)]
pub(super) struct Prepared {
    /// A statement's position is its name.
    statements: Vec<(String, Status)>,
    limit: usize,
}

#[derive(Debug)]
enum Status {
    Text {
        uses: u32,
    },
    /// It takes the values at these positions.
    Ready(Vec<usize>),
    Refused,
}

impl Prepared {
    pub(super) const fn new(flavor: Flavor) -> Self {
        Self {
            statements: Vec::new(),
            limit: if flavor.is_mariadb { MAX_STATEMENTS } else { 0 },
        }
    }

    /// Returns a statement that runs `sql` with these literals for `$1`, `$2`, ...
    pub(super) fn call(&mut self, sql: &str, values: &[String]) -> String {
        let has_room = self.statements.len() < self.limit;
        let known = self.statements.iter().position(|(known, _)| known == sql);
        match known.and_then(|at| Some((at, &mut self.statements.get_mut(at)?.1))) {
            Some((at, Status::Ready(order))) if order.is_empty() => {
                return format!("EXECUTE inbox_{at}");
            }
            Some((at, Status::Ready(order))) => {
                let values = list(&*order, |at| value(values, *at).to_owned());
                return format!("EXECUTE inbox_{at} USING {values}");
            }
            Some((_, Status::Text { uses })) => *uses = uses.saturating_add(1),
            Some((_, Status::Refused)) => {}
            None if has_room => {
                self.statements
                    .push((sql.to_owned(), Status::Text { uses: 1 }));
            }
            None => {}
        }
        inline(sql, values)
    }

    /// Prepares the statements that have become frequent. The server may refuse, for example at its limit or because a
    /// table is locked, which leaves an open transaction intact.
    pub(super) async fn prepare_frequent(
        &mut self,
        conn: &mut MySqlConnection,
    ) -> sqlx::Result<()> {
        for (at, (sql, status)) in self.statements.iter_mut().enumerate() {
            if !matches!(status, Status::Text { uses: MIN_USES.. }) {
                continue;
            }
            let mut order = Vec::new();
            let text = binary(replace_parameters(sql, |position| {
                order.push(position);
                "?"
            }));
            let prepare = format!(
                "SET STATEMENT lock_wait_timeout = 0 FOR PREPARE inbox_{at} FROM _utf8mb4 {text}"
            );
            *status = match run::<MySql>(conn, prepare).await {
                Ok(()) => Status::Ready(order),
                Err(error) if number(&error).is_some() => Status::Refused,
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }

    /// Forgets all statements, and returns the SQL that removes them from the server. Each part starts with a semicolon.
    pub(super) fn deallocate(&mut self) -> String {
        let all = self.statements.drain(..).enumerate();
        let ready = all.filter(|(_, (_, status))| matches!(status, Status::Ready(_)));
        ready
            .map(|(at, _)| ["; DEALLOCATE PREPARE inbox_", &at.to_string()].concat())
            .collect()
    }
}

/// Returns `sql` with these literals for `$1`, `$2`, ...
pub(super) fn inline(sql: &str, values: &[String]) -> String {
    replace_parameters(sql, |at| value(values, at))
}

/// The server rejects a parameter that has no value.
fn value(values: &[String], at: usize) -> &str {
    values.get(at).map_or("?", String::as_str)
}
