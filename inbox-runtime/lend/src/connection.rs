//! The protocol's state for one of the driver's connections, as "Message Flow" in PostgreSQL's manual describes it.

use std::collections::{HashMap, VecDeque};

use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::data::{
    FORMAT_CODE_BINARY, FORMAT_CODE_TEXT, FieldDescription, NoData, ParameterDescription,
    RowDescription,
};
use pgwire::messages::extendedquery::{
    Bind, BindComplete, CloseComplete, Describe, Parse, ParseComplete, TARGET_TYPE_BYTE_STATEMENT,
};
use pgwire::messages::response::{
    CommandComplete, EmptyQueryResponse, ReadyForQuery, TransactionStatus,
};
use pgwire::messages::startup::{Authentication, ParameterStatus, Startup};

use crate::command::{Command, Modes, SET_UTC, commands, lasting_setting};
use crate::defaults::DriverSettings;
use crate::failure::Failure;
use crate::forward::{self, Values};
use crate::prepare::{Prepared, oid};
use crate::socket::{NAME, Wire};

const INT4: u32 = 23;

const PORTALS: &str = "portals; fetch all rows at once, or as a stream";

/// Something that concerns the handler's transaction.
pub(crate) enum Request {
    Begin(Modes),
    SetTransaction(Modes),
    Commit,
    Rollback,
    Savepoint(String),
    Forward(Forward),
}

/// A request that the server answers.
pub(crate) enum Forward {
    Prepare(Parse),
    Execute(Prepared, Values),
    Query(String),
}

/// A statement that the driver has prepared.
#[derive(Clone)]
enum Statement {
    Remote(Prepared),
    Command(Command),
    /// The `SELECT $1` with which diesel-async's pools test a connection.
    Ping,
}

pub(crate) struct Connection {
    pub(crate) wire: Wire,
    /// The state of the driver's own transaction.
    pub(crate) status: TransactionStatus,
    pub(crate) settings: DriverSettings,
    server_version: u32,
    /// A startup parameter that the loan cannot honor.
    refused_parameter: Option<String>,
    statements: HashMap<Option<String>, Statement>,
    portal: Option<(Statement, Values)>,
    /// The rest of the simple query that is running.
    query: Option<VecDeque<Command>>,
    /// After an error, the extended protocol ignores everything up to the next Sync.
    is_skipping: bool,
    /// Whether it has made no request yet.
    is_new: bool,
}

impl Connection {
    pub(crate) fn new(wire: Wire, server_version: u32) -> Self {
        Self {
            wire,
            status: TransactionStatus::Idle,
            settings: DriverSettings::default(),
            server_version,
            refused_parameter: None,
            statements: HashMap::new(),
            portal: None,
            query: None,
            is_skipping: false,
            is_new: true,
        }
    }

    /// Answers messages until one needs the transaction or is refused. Returns `None` once the driver has left.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Request, Failure>> {
        loop {
            let request = if let Some(command) = self.query.as_mut().and_then(VecDeque::pop_front) {
                self.run(command)
            } else if self.query.take().is_some() {
                self.ready();
                continue;
            } else {
                let message = self.wire.receive().await?;
                self.answer(message)
            };
            // The connection itself was accepted, because bb8 would keep retrying and hide the reason.
            if let (Ok(Some(_)), Some(name)) = (&request, &self.refused_parameter) {
                return Some(Err(Failure::refused(format_args!(
                    "the startup parameter `{name}`; take all connection settings from the URL, and configure the \
                     inbox's pool instead"
                ))));
            }
            if let Some(request) = request.transpose() {
                self.is_new = false;
                return Some(request);
            }
        }
    }

    fn answer(&mut self, message: Frontend) -> Result<Option<Request>, Failure> {
        match message {
            Frontend::Sync(_) => self.ready(),
            _ if self.is_skipping => {}
            Frontend::Startup(startup) => self.start(startup),
            Frontend::Query(query) => self.query = Some(commands(&query.query).into()),
            Frontend::Parse(parse) => return self.parse(parse),
            Frontend::Bind(bind) => self.bind(bind)?,
            Frontend::Describe(describe) => self.describe(&describe)?,
            Frontend::Execute(execute) => return self.execute(execute.max_rows),
            Frontend::Close(close) => {
                if close.target_type == TARGET_TYPE_BYTE_STATEMENT {
                    self.statements.remove(&close.name);
                }
                self.wire.send(&CloseComplete::new());
            }
            Frontend::Flush(_) => self.wire.flush(),
            _ => {
                return Err(Failure::refused(
                    "this message of the protocol; use ordinary queries",
                ));
            }
        }
        Ok(None)
    }

    fn start(&mut self, startup: Startup) {
        self.settings = DriverSettings {
            uses_server_zone: !startup.parameters.contains_key("TimeZone"),
            uses_server_style: !startup.parameters.contains_key("DateStyle"),
        };
        let mut parameters = startup.parameters.into_iter();
        let refused = parameters.find(|(name, value)| !is_harmless(name, value));
        self.refused_parameter = refused.map(|(name, _)| name);
        self.wire.send(&Authentication::Ok);
        let version = format!(
            "{}.{}",
            self.server_version / 10_000,
            self.server_version % 100
        );
        for (name, value) in [
            ("server_version", version),
            ("client_encoding", "UTF8".into()),
        ] {
            self.wire.send(&ParameterStatus::new(name.into(), value));
        }
        self.ready();
    }

    fn parse(&mut self, parse: Parse) -> Result<Option<Request>, Failure> {
        let statement = match <[_; 1]>::try_from(commands(&parse.query)) {
            _ if parse.query == "SELECT $1" && parse.type_oids == [INT4] => Statement::Ping,
            // The server refuses to prepare several statements.
            Ok([Command::Other(_)]) | Err(_) => {
                return Ok(Some(Request::Forward(Forward::Prepare(parse))));
            }
            // Its parameters are unknown, so the driver would fail on their number before it learned the remedy.
            Ok([Command::Refused(what)]) => return Err(Failure::Refused(what)),
            Ok([command]) => Statement::Command(command),
        };
        self.add_statement(parse.name, statement);
        Ok(None)
    }

    fn bind(&mut self, bind: Bind) -> Result<(), Failure> {
        if bind.portal_name.is_some() {
            return Err(Failure::refused(PORTALS));
        }
        let statement = self.statement(&bind.statement_name)?.clone();
        let is_binary = |codes: &[i16]| {
            !codes.is_empty() && codes.iter().all(|code| *code == FORMAT_CODE_BINARY)
        };
        if !(bind.parameters.is_empty() || is_binary(&bind.parameter_format_codes))
            || !(is_binary(&bind.result_column_format_codes)
                || statement.fields(FORMAT_CODE_TEXT).is_empty())
        {
            return Err(Failure::refused(
                "values in text format; bind a string and cast it, as in `$1::text::inet`",
            ));
        }
        self.portal = Some((statement, bind.parameters));
        self.wire.send(&BindComplete::new());
        Ok(())
    }

    fn describe(&mut self, describe: &Describe) -> Result<(), Failure> {
        let fields = if describe.target_type == TARGET_TYPE_BYTE_STATEMENT {
            let statement = self.statement(&describe.name)?;
            let (types, fields) = (
                statement.parameter_types(),
                statement.fields(FORMAT_CODE_TEXT),
            );
            self.wire.send(&ParameterDescription::new(types));
            fields
        } else {
            let (statement, _) = self
                .portal
                .as_ref()
                .ok_or_else(|| Failure::refused(PORTALS))?;
            statement.fields(FORMAT_CODE_BINARY)
        };
        if fields.is_empty() {
            self.wire.send(&NoData::new());
        } else {
            self.wire.send(&RowDescription::new(fields));
        }
        Ok(())
    }

    fn execute(&mut self, max_rows: i32) -> Result<Option<Request>, Failure> {
        // Before 0.8.4, sqlx's `fetch_one` asks for one row, and ignores any others.
        match self.portal.take().filter(|_| max_rows <= 1) {
            None => Err(Failure::refused(PORTALS)),
            Some((Statement::Remote(statement), values)) => {
                Ok(Some(Request::Forward(Forward::Execute(statement, values))))
            }
            Some((Statement::Command(command), _)) => self.run(command),
            Some((Statement::Ping, values)) => {
                let value = values.first().and_then(Option::as_deref);
                self.wire.send(&forward::data_row([value]));
                self.complete("SELECT 1");
                Ok(None)
            }
        }
    }

    fn run(&mut self, command: Command) -> Result<Option<Request>, Failure> {
        Ok(Some(match command {
            Command::Empty => {
                self.wire.send(&EmptyQueryResponse::new());
                return Ok(None);
            }
            Command::Setup(sql) if !self.is_new => {
                return Err(Failure::Refused(lasting_setting(&sql)));
            }
            Command::Setup(_) | Command::Reset => {
                self.settings.uses_server_zone &=
                    !matches!(&command, Command::Setup(sql) if sql == SET_UTC);
                self.complete("SET");
                return Ok(None);
            }
            Command::Refused(what) => return Err(Failure::Refused(what)),
            Command::Begin(modes) => Request::Begin(modes),
            // The server would run the rest of the text in an implicit transaction with these options.
            Command::SetTransaction(_)
                if self.status == TransactionStatus::Idle
                    && self.query.as_ref().is_some_and(|rest| !rest.is_empty()) =>
            {
                return Err(Failure::refused(
                    "SET TRANSACTION outside a transaction; send BEGIN first",
                ));
            }
            Command::SetTransaction(modes) => Request::SetTransaction(modes),
            Command::Commit => Request::Commit,
            Command::Rollback => Request::Rollback,
            Command::Savepoint(sql) => Request::Savepoint(sql),
            Command::Other(sql) => Request::Forward(Forward::Query(sql)),
        }))
    }

    fn statement(&self, name: &Option<String>) -> Result<&Statement, Failure> {
        let unknown =
            || Failure::refused("statements from another connection; prepare them inside the loan");
        self.statements.get(name).ok_or_else(unknown)
    }

    fn add_statement(&mut self, name: Option<String>, statement: Statement) {
        self.statements.insert(name, statement);
        self.wire.send(&ParseComplete::new());
    }

    fn ready(&mut self) {
        self.is_skipping = false;
        self.wire.send(&ReadyForQuery::new(self.status));
        self.wire.flush();
    }

    /// Answers [`Forward::Prepare`].
    pub(crate) fn prepared(&mut self, name: Option<String>, statement: Prepared) {
        self.add_statement(name, Statement::Remote(statement));
    }

    /// Reports that a statement has succeeded.
    pub(crate) fn complete(&mut self, tag: &str) {
        self.wire.send(&CommandComplete::new(tag.to_owned()));
    }

    /// Reports that a request has failed.
    pub(crate) fn fail(&mut self, failure: &Failure) {
        self.wire.send(&failure.response());
        match &mut self.query {
            Some(rest) => rest.clear(),
            None => self.is_skipping = true,
        }
        if self.status == TransactionStatus::Transaction {
            self.status = TransactionStatus::Error;
        }
    }
}

impl Statement {
    fn parameter_types(&self) -> Vec<u32> {
        match self {
            Self::Remote(statement) => statement.parameters().iter().map(oid).collect(),
            Self::Command(_) => Vec::new(),
            Self::Ping => vec![INT4],
        }
    }

    fn fields(&self, format: i16) -> Vec<FieldDescription> {
        match self {
            Self::Remote(statement) => forward::fields(statement.columns(), format),
            Self::Command(_) => Vec::new(),
            Self::Ping => vec![FieldDescription::new(
                "?column?".into(),
                0,
                0,
                INT4,
                4,
                -1,
                format,
            )],
        }
    }
}

/// Returns `true` if a startup parameter is only a label, or asks for what sqlx has set on the inbox's session.
fn is_harmless(name: &str, value: &str) -> bool {
    match name {
        "application_name" | "extra_float_digits" => true,
        "user" | "database" => value == NAME,
        "client_encoding" => value == "UTF8",
        "DateStyle" => value == "ISO, MDY",
        "TimeZone" => value == "UTC",
        "options" => std::env::var_os("PGOPTIONS").is_some_and(|options| options == value),
        _ => false,
    }
}
