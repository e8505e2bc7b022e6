//! Makes a single claim through a procedure, behind a transaction pooler.
//!
//! A pooler allows no PREPARE, so the server would plan the claim for each message. Each of its sessions keeps the plan
//! of a procedure instead. The fence is not one, because a handler may have switched to a role that cannot call it.
//!
//! The procedure is generated from the statement `claim`, and holds no data, so it is no numbered migration. Its name
//! ends with a hash of its code, which keeps a release from replacing that of another. Without it, as on Citus or in a
//! database that another tool has migrated, the claim is sent as text like every other statement.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use inbox_core::__internal::PayloadHash;
use inbox_core::schema::{TableKind, Tables};
use sqlx::{PgConnection, Postgres};

use super::citus::objects;
use super::errors::{INSUFFICIENT_PRIVILEGE, UNDEFINED_FUNCTION, sqlstate};
use super::guards::{FLUSH_COMMIT, unless_read_only};
use super::literals::text;
use crate::db::driver::dialect::syntax;
use crate::db::driver::query::{Query, Row};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::SqlFiles;

const SQL: &str = concat!(
    include_str!("../../../sql/postgres/claim.sql"),
    include_str!("../../../sql/postgres/procedure.sql")
);

/// A procedure that the startup inspection has found.
#[derive(Debug)]
pub(super) struct Procedure {
    call: String,
    is_forgotten: AtomicBool,
}

impl Procedure {
    /// Returns the procedure if this role can use it. `lock_timeout` is the pool's, as a literal.
    pub(super) async fn find(
        conn: &mut PgConnection,
        names: &TableNames,
        lock_timeout: &str,
    ) -> sqlx::Result<Option<Self>> {
        let code = Code::new(names)?;
        if !code.look_up(conn).await?.flag("is_usable")? {
            return Ok(None);
        }
        Ok(Some(Self {
            call: code.fill("call_procedure", ("lock_timeout", lock_timeout))?,
            is_forgotten: AtomicBool::new(false),
        }))
    }

    /// Returns a PREPARE that can replace that of `claim`, unless the procedure is gone.
    pub(super) fn call(&self) -> Option<&str> {
        (!self.is_forgotten.load(Relaxed)).then_some(&self.call)
    }

    /// Stops using the procedure if `error` can mean that it is missing or forbidden, and returns `true` in that case.
    ///
    /// If the error has another cause, such as the table's privileges, the claim as text reports it.
    pub(super) fn forget_if_unusable(&self, error: &sqlx::Error) -> bool {
        let is_unusable = matches!(
            sqlstate(error),
            Some(UNDEFINED_FUNCTION | INSUFFICIENT_PRIVILEGE)
        );
        if is_unusable && !self.is_forgotten.swap(true, Relaxed) {
            tracing::info!(
                "the claim's procedure cannot be called; claims work without it until the next start"
            );
        }
        is_unusable
    }
}

/// Returns the statement that creates the procedure, if it is missing and this role owns the tables.
pub(super) async fn pending(
    conn: &mut PgConnection,
    names: &TableNames,
) -> sqlx::Result<Option<String>> {
    let code = Code::new(names)?;
    let found = code.look_up(conn).await?;
    if found.flag("is_usable")? || !found.flag("may_create")? {
        return Ok(None);
    }
    let body = text(&*code.body).to_string();
    code.fill("create_procedure", ("body", &body)).map(Some)
}

/// Returns the statement that drops this release's procedure, if it exists.
pub(super) fn drop_statement(tables: &Tables) -> sqlx::Result<String> {
    let name = objects::name(tables, &suffix(tables)?);
    Ok(format!("DROP PROCEDURE IF EXISTS {name}"))
}

struct Code<'a> {
    names: &'a TableNames,
    suffix: String,
    body: String,
}

impl<'a> Code<'a> {
    fn new(names: &'a TableNames) -> sqlx::Result<Self> {
        Ok(Self {
            names,
            suffix: suffix(&names.plain)?,
            body: body(names)?,
        })
    }

    fn fill(&self, statement: &str, value: (&str, &str)) -> sqlx::Result<String> {
        let name = objects::name(&self.names.plain, &self.suffix);
        let template =
            SqlFiles::new(SQL, self.names, syntax::<sqlx::Postgres>()).template(statement)?;
        Ok(template.fill(&[("procedure", &name), value]))
    }

    async fn look_up(&self, conn: &mut PgConnection) -> sqlx::Result<Row<Postgres>> {
        let (tables, files) = (
            &self.names.plain,
            SqlFiles::new(SQL, self.names, syntax::<sqlx::Postgres>()),
        );
        let claims = tables.name(TableKind::Processed);
        Query::<Postgres>::new(files.template("find_procedure")?.text())
            .text(tables.schema_name())
            .text(claims)
            .text(&*format!("{claims}_{}", self.suffix))
            .text(&*self.body)
            .uncached()
            .one(conn)
            .await
    }
}

fn body(names: &TableNames) -> sqlx::Result<String> {
    let unless_read_only = unless_read_only(true, None);
    let files = SqlFiles::new(SQL, names, syntax::<sqlx::Postgres>())
        .with("and_lock", "")
        .with("lock_timeout", "$7")
        .with("unless_read_only", &unless_read_only)
        .with("flush_commit", FLUSH_COMMIT);
    let prepare = files.template("claim")?.text();
    let (_, claim) = prepare.split_once(" AS ").unwrap_or_default();
    Ok(files.template("procedure_body")?.fill(&[("claim", claim)]))
}

/// Returns the end of the procedure's name. It leaves out the schema, which only the server may know.
fn suffix(tables: &Tables) -> sqlx::Result<String> {
    let body = body(&TableNames::new::<Postgres>(tables, "-"))?;
    let hash = hex::encode(PayloadHash::of(body.as_bytes()).as_bytes());
    Ok(format!("claim_{hash:.8}"))
}
