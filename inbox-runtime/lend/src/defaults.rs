//! Warns if a direct connection would have another time zone, date style or isolation level than the loan.
//!
//! sqlx puts its sessions in UTC, and the inbox chooses the isolation level. A cast to `date` can therefore give
//! another day in a loan. This is only a warning, because most code does not depend on these settings.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::command::LEVELS;

/// A zone has several names, so this also reads its offsets throughout a year.
const READ: &str = "
    SELECT current_setting('TimeZone') AS zone, current_setting('DateStyle') AS style,
        current_setting('transaction_isolation') AS isolation,
        current_setting('default_transaction_isolation') AS default_isolation,
        string_agg(to_char(now() + n * interval '720 hours', 'OF'), ' ' ORDER BY n) AS offsets
    FROM generate_series(0, 11) AS n";

/// Applies the defaults that sqlx's startup parameters have replaced, from the lowest priority to the highest.
/// Only a privileged role can see those in the server's files.
const APPLY: &str = "DO $$ BEGIN
    IF has_table_privilege('pg_file_settings', 'SELECT')
        AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')
    THEN
        PERFORM set_config(name, setting, true) FROM pg_file_settings
        WHERE lower(name) IN ('timezone', 'datestyle') AND error IS NULL ORDER BY seqno;
    END IF;
    PERFORM set_config(split_part(entry, '=', 1), split_part(entry, '=', 2), true)
    FROM pg_db_role_setting, unnest(setconfig) AS entry
    WHERE lower(split_part(entry, '=', 1)) IN ('timezone', 'datestyle')
        AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
        AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    ORDER BY setrole <> 0, setdatabase <> 0;
END $$";

const UNDO: &str = "ROLLBACK TO inbox_defaults; RELEASE inbox_defaults";

/// The settings that a driver chooses when it connects, so that the server's defaults do not apply to it.
#[derive(Clone, Copy, Default)]
pub(crate) struct DriverSettings {
    pub(crate) sets_utc: bool,
    pub(crate) sets_date_style: bool,
}

impl DriverSettings {
    /// Logs the differences, unless this process has already done so for a driver with the same settings.
    pub(crate) async fn check_once(self, conn: &mut PgConnection) {
        static CHECKED: [AtomicBool; 4] = [const { AtomicBool::new(false) }; 4];
        let checked = &CHECKED[usize::from(self.sets_utc) + 2 * usize::from(self.sets_date_style)];
        if checked.load(Relaxed) {
            return;
        }
        let rows = conn.fetch_all(AssertSqlSafe(self.sql())).await;
        // The transaction was unusable already. The driver's statement reports that, and a later loan checks again.
        if rows.is_err() && conn.execute(UNDO).await.is_err() {
            return;
        }
        if !checked.swap(true, Relaxed)
            && let Err(error) = rows.and_then(|rows| warn(&rows))
        {
            tracing::warn!(
                %error,
                "cannot read the server's defaults; check that lent code does not rely on its time zone, date style or \
                 isolation level"
            );
        }
    }

    /// Returns one text, so that the server undoes the settings even if the loan is dropped halfway.
    fn sql(self) -> String {
        let mut sql = format!("SAVEPOINT inbox_defaults; {READ}; {APPLY};");
        if self.sets_utc {
            sql += "SET LOCAL TimeZone = 'UTC';";
        }
        if self.sets_date_style {
            sql += "SET LOCAL DateStyle = 'ISO, MDY';";
        }
        format!("{sql} {READ}; {UNDO}")
    }
}

fn warn(rows: &[PgRow]) -> sqlx::Result<()> {
    let [lent, direct] = rows else {
        return Err(sqlx::Error::RowNotFound);
    };
    let both =
        |column| sqlx::Result::<(&str, &str)>::Ok((lent.try_get(column)?, direct.try_get(column)?));
    for (setting, value, effect) in [
        ("TimeZone", "zone", "offsets"),
        ("DateStyle", "style", "style"),
    ] {
        let ((lent, direct), effects) = (both(value)?, both(effect)?);
        if effects.0 != effects.1 {
            tracing::warn!(
                "lent code runs with {setting} '{lent}', but its own connection would have '{direct}'; if it relies on \
                 that, run `SET LOCAL {setting} = '{direct}'` on `tx` before the loan"
            );
        }
    }
    let (lent, direct) = (
        lent.try_get("isolation")?,
        direct.try_get("default_isolation")?,
    );
    let rank = |level: &str| LEVELS.iter().position(|known| *known == level);
    // A higher level is the handler's own choice, and takes nothing away.
    if rank(lent) < rank(direct) {
        tracing::warn!(
            "lent code runs at {lent}, but its own connection would default to {direct}; if it relies on that, add \
             `isolation = \"{direct}\"` to every handler that lends its transaction"
        );
    }
    Ok(())
}
