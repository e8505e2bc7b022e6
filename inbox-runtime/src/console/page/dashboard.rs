//! The page as a router: who may do what, and what each request is answered.

use std::sync::Arc;
use std::{fmt, io};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{Html, IntoResponse as _, Response};
use axum::routing::get;
use inbox_core::Tables;
use maud::html;
use sqlx::Pool;
use tokio::net::TcpListener;

use super::changes::change;
use super::guard::{Token, names_loopback};
use super::parts::frame;
use super::view::{Params, Problem, Visit};
use super::views::show;
use crate::admin::OperatorError;
use crate::admin::operator::Operator;
use crate::console::readable::line;
use crate::db::InboxDatabase;

const LARGEST_FORM: usize = 16 << 10;

type WhoMay = dyn Fn(&Parts) -> Option<String> + Send + Sync;

/// A page for operators: all processes at a glance, dead letters, waiting messages and the outbox.
///
/// It reads the database, so one instance shows them all. It shows payloads and **has no login: put it behind yours**.
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<axum::Router, inbox_runtime::OperatorError> {
/// use inbox_runtime::{Dashboard, Tables};
///
/// /// What your login's middleware puts into the request.
/// #[derive(Clone)]
/// struct User { name: String, is_on_call: bool }
///
/// let page = Dashboard::open(pool, &Tables::default()).await?.allow_changes(|request| {
///     let user = request.extensions.get::<User>()?;
///     user.is_on_call.then(|| user.name.clone())
/// });
/// Ok(axum::Router::new().nest("/admin/inbox", page.router()))
/// # }
/// ```
pub struct Dashboard<Db: InboxDatabase> {
    operator: Arc<Operator<Db>>,
    who_may: Box<WhoMay>,
}

impl<Db: InboxDatabase> Dashboard<Db> {
    /// Finds the tables as the start of an inbox does. A request takes one connection of the pool at a time.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open`](crate::dead_letters::DeadLetters::open).
    pub async fn open(pool: Pool<Db>, tables: &Tables) -> Result<Self, OperatorError> {
        Operator::open(pool, tables, false).await.map(Self::of)
    }

    /// Like [`open`](Self::open), through a pooler that gives each transaction another session of the server.
    ///
    /// # Errors
    ///
    /// As for [`DeadLetters::open_behind_transaction_pooler`](crate::dead_letters::DeadLetters::open_behind_transaction_pooler).
    pub async fn open_behind_transaction_pooler(
        pool: Pool<Db>,
        tables: &Tables,
    ) -> Result<Self, OperatorError> {
        Operator::open(pool, tables, true).await.map(Self::of)
    }

    pub(crate) fn of(operator: Operator<Db>) -> Self {
        Self {
            operator: Arc::new(operator),
            who_may: Box::new(|_| None),
        }
    }

    /// Lets visitors replay, discard and the like. `who` answers the name that is noted with a change, or `None` for one
    /// who may only read, as all do by default.
    #[must_use]
    pub fn allow_changes(
        mut self,
        who: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.who_may = Box::new(who);
        self
    }

    /// The page at `/`, to be nested anywhere.
    pub fn router<State: Clone + Send + Sync + 'static>(self) -> Router<State> {
        let page = Arc::new(self);
        let answer = move |request: Request| async move { page.answer(request).await };
        Router::new().route("/", get(answer.clone()).post(answer))
    }

    /// Serves the page without a login until `shutdown`, to browsers that ask for `localhost` or a loopback address.
    ///
    /// # Errors
    ///
    /// The listener is not on loopback.
    pub async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let address = listener.local_addr()?;
        if !address.ip().is_loopback() {
            return Err(io::Error::other(format!(
                "the page has no login, so it is not served on {address}; bind 127.0.0.1, or nest its router behind yours"
            )));
        }
        let only_here = async |request: Request, next: Next| match names_loopback(request.headers())
        {
            true => next.run(request).await,
            false => (StatusCode::MISDIRECTED_REQUEST, "ask for localhost").into_response(),
        };
        tokio::select! {
            ended = axum::serve(listener, self.router().layer(from_fn(only_here))) => ended,
            () = shutdown => Ok(()),
        }
    }

    async fn answer(&self, request: Request) -> Response {
        let (request, body) = request.into_parts();
        let Ok(token) = Token::of(&request.headers) else {
            return (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the system has no random numbers",
            )
                .into_response();
        };
        let (by, mut params) = ((self.who_may)(&request), Params::default());
        params.add(request.uri.query().unwrap_or_default().as_bytes());
        let visit = Visit {
            params,
            token: by.is_some().then_some(&*token.text),
        };
        let file =
            |kind, text: &'static str| ([(header::CONTENT_TYPE, kind)], text).into_response();
        let answer = match visit.params.get("view") {
            _ if request.method == Method::POST => {
                self.submit(&request, body, &visit, &token, by).await
            }
            Some("style") => Ok(file("text/css", include_str!("style.css"))),
            Some("script") => Ok(file("text/javascript", include_str!("live.js"))),
            _ => show(&self.operator, &visit)
                .await
                .map(|page| Html(page.0).into_response()),
        };
        token.protect(answer.unwrap_or_else(|Problem(status, why)| {
            let content = html! {
                div.banner.bad role="alert" { h1 { "That did not work" } p { (line(&why)) } }
                p { a href=(visit.params.without("done").link()) { "Go back" } }
            };
            (
                status,
                Html(frame(&visit, "That did not work", false, &content).0),
            )
                .into_response()
        }))
    }

    async fn submit(
        &self,
        request: &Parts,
        body: Body,
        visit: &Visit<'_>,
        token: &Token,
        by: Option<String>,
    ) -> Result<Response, Problem> {
        let forbidden = |why: &str| Problem(StatusCode::FORBIDDEN, why.to_owned());
        let by = by.ok_or_else(|| forbidden("you may only read here"))?;
        // What is done, and that it is meant, only the form can say: a link could bring it into the address.
        let mut form = ["token", "act", "number", "sure"]
            .iter()
            .fold(visit.params.clone(), |form, name| form.without(name));
        form.add(&to_bytes(body, LARGEST_FORM).await.unwrap_or_default());
        if !token.admits(&request.headers, form.get("token")) {
            return Err(forbidden(
                "the form is not from this page, or cookies are off; load the page again",
            ));
        }
        change(&self.operator, visit, &form, by).await
    }
}

impl<Db: InboxDatabase> fmt::Debug for Dashboard<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dashboard").finish_non_exhaustive()
    }
}
