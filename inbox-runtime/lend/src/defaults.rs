//! Gives lent code the time zone and the date style of a direct connection.
//!
//! sqlx replaces both when it connects, but some drivers get the server's defaults. A cast to `date` could therefore
//! give another day in a loan. The loan sets those defaults for such a driver, and restores sqlx's for the handler. It
//! leaves a setting alone that the pool or the handler has changed.

use std::iter::zip;
use std::sync::Once;

use inbox_core::__internal::{loan_defaults, unwatched};
use inbox_core::Tx;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres, Row as _};

/// The settings, with the values that sqlx gives them.
const SETTINGS: [(&str, &str); 2] = [("TimeZone", "UTC"), ("DateStyle", "ISO, MDY")];

/// A valid zone that no server has.
const UNKNOWN_ZONE: &str = "UNKNOWN0";

/// Applies the defaults that sqlx's startup parameters have replaced. Only a privileged role can see those in the
/// server's files.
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

const READ: &str = "SELECT current_setting('TimeZone'), current_setting('DateStyle'), current_setting('log_timezone')";

const UNDO: &str = "ROLLBACK TO inbox_defaults; RELEASE inbox_defaults";

const REPLACE: &str = "SELECT set_config($1, $3, true) WHERE current_setting($1) = $2";

/// The settings that a driver leaves to the server when it connects. The default describes sqlx.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DriverSettings {
    pub(crate) uses_server_zone: bool,
    pub(crate) uses_server_style: bool,
}

/// The state of the settings in a lent transaction.
#[derive(Default)]
pub(crate) struct Defaults {
    /// The driver that had the last turn.
    driver: DriverSettings,
    /// Which of the [`SETTINGS`] the loan has changed.
    pub(crate) is_changed: [bool; 2],
}

impl Defaults {
    /// Gives the transaction the settings of `driver`. The driver's own transaction must not be open, because its
    /// rollback would undo them.
    pub(crate) async fn switch_to(
        &mut self,
        driver: DriverSettings,
        tx: &mut Tx<Postgres>,
    ) -> sqlx::Result<()> {
        if driver == self.driver {
            return Ok(());
        }
        // Like a direct connection, a session keeps the defaults that it has found.
        let values = match loan_defaults(tx).clone() {
            Some(values) => values,
            None => read(unwatched(tx), driver).await?,
        };
        *loan_defaults(tx) = Some(values.clone());
        let wanted = [driver.uses_server_zone, driver.uses_server_style];
        let states = zip(wanted, &mut self.is_changed);
        for (((name, own), server), (is_wanted, is_changed)) in zip(SETTINGS, values).zip(states) {
            if is_wanted == *is_changed || own == server {
                continue;
            }
            let (from, to) = if is_wanted {
                (own, &*server)
            } else {
                (&*server, own)
            };
            // In case this future is dropped.
            *is_changed = true;
            let replace = sqlx::query(REPLACE).bind(name).bind(from).bind(to);
            *is_changed = replace.fetch_optional(unwatched(tx)).await?.is_some() && is_wanted;
        }
        self.driver = driver;
        Ok(())
    }
}

/// Returns the values of the [`SETTINGS`] on a connection that sets neither.
async fn read(conn: &mut PgConnection, driver: DriverSettings) -> sqlx::Result<[String; 2]> {
    static WARNED: Once = Once::new();
    let [own_zone, own_style] = SETTINGS.map(|(_, value)| value.to_owned());
    // One text, so that the server undoes the settings even if the loan is dropped halfway.
    let sql = format!(
        "SAVEPOINT inbox_defaults; SET LOCAL TimeZone = '{UNKNOWN_ZONE}'; SET LOCAL DateStyle = '{own_style}'; \
         {APPLY}; {READ}; {UNDO}"
    );
    let row = match conn.fetch_one(AssertSqlSafe(sql)).await {
        Ok(row) => row,
        // The transaction was unusable already.
        Err(error) if conn.execute(UNDO).await.is_err() => return Err(error),
        Err(error) => {
            WARNED.call_once(|| {
                tracing::warn!(
                    %error,
                    "cannot read the server's defaults; check that lent code does not rely on its time zone or date \
                     style"
                );
            });
            return Ok([own_zone, own_style]);
        }
    };
    // initdb writes the system's zone to both settings, and every role can read the one for the log.
    let is_known = row.try_get::<&str, _>(0)? != UNKNOWN_ZONE;
    let zone: String = row.try_get(if is_known { 0 } else { 2 })?;
    if matches!(&*zone, "UTC" | "Etc/UTC" | "GMT") {
        return Ok([own_zone, row.try_get(1)?]);
    }
    if !is_known && driver.uses_server_zone {
        WARNED.call_once(|| {
            tracing::warn!(
                "this role cannot read the server's time zone, so lent code runs in that of its log, '{zone}'; state \
                 the zone with `ALTER ROLE CURRENT_USER SET timezone = '..'`"
            );
        });
    }
    Ok([zone, row.try_get(1)?])
}
