//! The dashboard as a router: permissions, and the response to each request.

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
use maud::html;
use tokio::net::TcpListener;

use super::components::frame;
use super::request::{PageError, PageRequest, Params};
use super::security::{Token, is_loopback_host};
use super::submit::change;
use super::views::show;
use crate::admin::Admin;
use crate::console::format::line;
use crate::db::InboxDatabase;

const MAX_FORM_BYTES: usize = 16 << 10;

type Authorize = dyn Fn(&Parts) -> Option<String> + Send + Sync;

/// A web page for operators that shows all processes, dead letters, waiting messages and the outbox.
///
/// It reads the database, so one instance covers every process. It shows payloads and **has no login: put it behind yours**.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<axum::Router, inbox_runtime::AdminError> {
/// use inbox_runtime::{Admin, Dashboard, Tables};
///
/// /// What your login's middleware puts into the request.
/// #[derive(Clone)]
/// struct User { name: String, is_on_call: bool }
///
/// let admin = Admin::open(pool, &Tables::default()).await?;
/// let dashboard = Dashboard::new(admin).allow_changes(|request| {
///     let user = request.extensions.get::<User>()?;
///     user.is_on_call.then(|| user.name.clone())
/// });
/// Ok(axum::Router::new().nest("/admin/inbox", dashboard.router()))
/// # }
/// ```
pub struct Dashboard<Db: InboxDatabase> {
    admin: Admin<Db>,
    authorize: Box<Authorize>,
}

impl<Db: InboxDatabase> Dashboard<Db> {
    /// Creates a read-only dashboard.
    #[must_use]
    pub fn new(admin: Admin<Db>) -> Self {
        Self {
            admin,
            authorize: Box::new(|_| None),
        }
    }

    /// Lets visitors make changes, such as replaying and discarding.
    ///
    /// `who` returns the visitor's name for the audit log, or `None` if the visitor may only read.
    #[must_use]
    pub fn allow_changes(
        mut self,
        who: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.authorize = Box::new(who);
        self
    }

    /// Returns a router that serves the dashboard at `/`. It can be nested under any path.
    pub fn router<State: Clone + Send + Sync + 'static>(self) -> Router<State> {
        let page = Arc::new(self);
        let respond = move |request: Request| async move { page.respond(request).await };
        Router::new().route("/", get(respond.clone()).post(respond))
    }

    /// Serves the dashboard without a login until `shutdown`, to browsers that ask for `localhost` or a loopback address.
    ///
    /// # Errors
    ///
    /// Returns an error if the listener is not bound to a loopback address.
    pub async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let address = listener.local_addr()?;
        if !address.ip().is_loopback() {
            return Err(io::Error::other(format!(
                "the dashboard has no login, so it is not served on {address}; bind 127.0.0.1, or nest its router behind yours"
            )));
        }
        let loopback_only =
            async |request: Request, next: Next| match is_loopback_host(request.headers()) {
                true => next.run(request).await,
                false => (StatusCode::MISDIRECTED_REQUEST, "ask for localhost").into_response(),
            };
        tokio::select! {
            ended = axum::serve(listener, self.router().layer(from_fn(loopback_only))) => ended,
            () = shutdown => Ok(()),
        }
    }

    async fn respond(&self, request: Request) -> Response {
        let (request, body) = request.into_parts();
        let Ok(token) = Token::of(&request.headers) else {
            return (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the system has no random numbers",
            )
                .into_response();
        };
        let (by, mut params) = ((self.authorize)(&request), Params::default());
        params.add(request.uri.query().unwrap_or_default().as_bytes());
        let page_request = PageRequest {
            params,
            by: by.as_deref(),
            token: by.is_some().then_some(&*token.text),
        };
        let file =
            |kind, text: &'static str| ([(header::CONTENT_TYPE, kind)], text).into_response();
        let response = match page_request.params.get("view") {
            _ if request.method == Method::POST => {
                self.submit(&request, body, &page_request, &token).await
            }
            Some("style") => Ok(file("text/css", include_str!("style.css"))),
            Some("script") => Ok(file("text/javascript", include_str!("live.js"))),
            _ => show(&self.admin, &page_request)
                .await
                .map(|page| Html(page.0).into_response()),
        };
        token.protect(response.unwrap_or_else(|PageError(status, message)| {
            let content = html! {
                div.banner.bad role="alert" { h1 { "That did not work" } p { (line(&message)) } }
                p { a href=(page_request.params.without("done").link()) { "Go back" } }
            };
            (
                status,
                Html(frame(&page_request, "That did not work", false, &content).0),
            )
                .into_response()
        }))
    }

    async fn submit(
        &self,
        request: &Parts,
        body: Body,
        page_request: &PageRequest<'_>,
        token: &Token,
    ) -> Result<Response, PageError> {
        let forbidden = |message: &str| PageError(StatusCode::FORBIDDEN, message.to_owned());
        let by = page_request
            .by
            .ok_or_else(|| forbidden("you may only read here"))?;
        // Only the form may name and confirm the action, because a link from another site could set query parameters.
        let mut form = ["token", "action", "target", "sure", "as_of"]
            .iter()
            .fold(page_request.params.clone(), |form, name| form.without(name));
        form.add(&to_bytes(body, MAX_FORM_BYTES).await.unwrap_or_default());
        if !token.accepts(&request.headers, form.get("token")) {
            return Err(forbidden(
                "the form is not from this page, or cookies are off; load the page again",
            ));
        }
        change(&self.admin, page_request, &form, by.to_owned()).await
    }
}

impl<Db: InboxDatabase> fmt::Debug for Dashboard<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dashboard").finish_non_exhaustive()
    }
}
