//! Makes a single claim through a procedure, behind a transaction pooler.
//!
//! A pooler allows no PREPARE, so the server would plan the claim for each message. Each of its sessions keeps the plan
//! of a procedure instead, which also saves the statements for the transaction's settings.
//!
//! The procedure is generated from the statement `claim`, and holds no data, so it is no numbered migration. Its name
//! ends with a hash of its code, which keeps a release from replacing that of another. Without it, as on Citus or in a
//! database that another tool has migrated, the claim is sent as text like every other statement.

use std::fmt::Display;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use inbox_core::__internal::PayloadHash;
use inbox_core::schema::{TableKind, Tables};
use sqlx::{PgConnection, Postgres};

use super::citus::objects;
use super::errors::{INSUFFICIENT_PRIVILEGE, UNDEFINED_FUNCTION, sqlstate};
use super::guards::{CHECK_CONNECTION, FLUSH_COMMIT, Timeouts, unless_read_only};
use super::literals::text;
use crate::db::driver::dialect::{list, syntax};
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
    name: String,
    /// The arguments that are the same for every claim.
    settings: String,
    /// Whether the pool sets a role. The login role may then be unable to call the procedure.
    set_role: Option<String>,
    is_forgotten: AtomicBool,
}

impl Procedure {
    /// Returns the procedure if this role can use it. The last argument has the settings that the pool makes.
    pub(super) async fn find(
        conn: &mut PgConnection,
        names: &TableNames,
        role: &str,
        [lock_timeout, synchronous_commit]: [Option<&str>; 2],
    ) -> sqlx::Result<Option<Self>> {
        let code = Code::new(names)?;
        if !code.look_up(conn).await?.flag("is_usable")? {
            return Ok(None);
        }
        Ok(Some(Self {
            name: objects::name(&names.plain, &code.suffix),
            settings: list([lock_timeout, synchronous_commit, Some(role)], |it| {
                text(it).to_string()
            }),
            set_role: (role != "none").then(|| format!("SET LOCAL role = {}", text(role))),
            is_forgotten: AtomicBool::new(false),
        }))
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.is_forgotten.load(Relaxed)
    }

    /// Returns the statements that make a transaction's settings, and its claim with these `values`.
    pub(super) fn call(
        &self,
        values: impl Display,
        timeouts: Timeouts,
    ) -> impl Iterator<Item = String> {
        let (Self { name, settings, .. }, [(_, lock), (_, idle)]) = (self, timeouts);
        let call = format!("CALL {name}({values},{settings},'{lock}','{idle}')");
        self.set_role.clone().into_iter().chain([call])
    }

    /// Stops using the procedure if it [may be unusable](may_be_unusable), and returns `true` in that case.
    ///
    /// If the error has another cause, such as the table's privileges, the claim as text reports it.
    pub(super) fn forget_if_unusable(&self, error: &sqlx::Error) -> bool {
        let is_unusable = may_be_unusable(error);
        if is_unusable && !self.is_forgotten.swap(true, Relaxed) {
            tracing::info!(
                "the claim's procedure cannot be called; claims work without it until the next start"
            );
        }
        is_unusable
    }
}

/// Returns `true` if `error` can mean that the procedure is missing or forbidden.
pub(super) fn may_be_unusable(error: &sqlx::Error) -> bool {
    matches!(
        sqlstate(error),
        Some(UNDEFINED_FUNCTION | INSUFFICIENT_PRIVILEGE)
    )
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
    let name = objects::name(&names.plain, &code.suffix);
    let create = SqlFiles::new(SQL, names, syntax::<Postgres>()).template("create_procedure")?;
    Ok(Some(create.fill(&[("procedure", &name), ("body", &body)])))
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
    let check_connection = format!("'{}', '{}'", CHECK_CONNECTION.0, CHECK_CONNECTION.1);
    let values = [("claim", claim), ("check_connection", &check_connection)];
    Ok(files.template("procedure_body")?.fill(&values))
}

/// Returns the end of the procedure's name. It leaves out the schema, which only the server may know.
fn suffix(tables: &Tables) -> sqlx::Result<String> {
    let body = body(&TableNames::new::<Postgres>(tables, "-"))?;
    let hash = hex::encode(PayloadHash::of(body.as_bytes()).as_bytes());
    Ok(format!("claim_{hash:.8}"))
}
