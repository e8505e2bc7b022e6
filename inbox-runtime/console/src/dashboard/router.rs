//! The dashboard's router, which checks permissions and dispatches requests.

use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::Admin;
use tokio::net::TcpListener;

use super::error::error_page;
use super::request::{PageError, PageRequest, Params};
use super::security::{Token, is_loopback_host};
use super::started::Started;
use super::status::SharedStatus;
use super::submit::change;
use super::views::show;

const STYLE: &str = concat!(include_str!("style.css"), include_str!("consumer.css"));
const SCRIPT: &str = concat!(include_str!("live.js"), include_str!("plot.js"));

const MAX_FORM_BYTES: usize = 16 << 10;

type Authorize = dyn Fn(&Parts) -> Access + Send + Sync;

/// The rights of one request to a [`Dashboard`].
///
/// # Examples
///
/// ```
/// use inbox_console::Access;
///
/// let login: Option<String> = None;
/// assert_eq!(login.map_or(Access::Denied, Access::Change), Access::Denied);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// The request gets the status 403, and learns nothing about the inbox.
    Denied,
    /// The visitor sees every page, including payloads, but cannot make changes.
    Read,
    /// The visitor can also make changes, such as replaying dead letters. The audit log records them under this name.
    Change(String),
}

/// A web dashboard that shows processes, dead letters, waiting messages and the outbox.
///
/// The dashboard reads from the database, so one instance covers every process. It shows payloads and has no login of
/// its own, so your application decides the [`Access`] of each request.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<axum::Router, inbox_runtime::admin::AdminError> {
/// use inbox_runtime::admin::Admin;
/// use inbox_console::{Access, Dashboard};
/// use inbox_runtime::schema::Tables;
///
/// /// The extension that your authentication middleware adds to each request.
/// #[derive(Clone)]
/// struct User { name: String, is_on_call: bool }
///
/// let admin = Admin::open(pool, &Tables::default()).await?;
/// let dashboard = Dashboard::new(admin, |request| match request.extensions.get::<User>() {
///     Some(user) if user.is_on_call => Access::Change(user.name.clone()),
///     Some(_) => Access::Read,
///     None => Access::Denied,
/// });
/// Ok(axum::Router::new().nest_service("/admin/inbox", dashboard.router::<()>()))
/// # }
/// ```
pub struct Dashboard<Db: InboxDatabase> {
    admin: Admin<Db>,
    authorize: Box<Authorize>,
    status: SharedStatus,
    started: Started,
}

impl<Db: InboxDatabase> Dashboard<Db> {
    /// Creates a dashboard that calls `authorize` for each request.
    ///
    /// Deny a request unless it proves a login. The dashboard then stays closed even if your middleware does not run,
    /// as happens in axum to a route that is added after the layer.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::Admin;
    /// # use inbox_console::{Access, Dashboard};
    /// # use inbox_runtime::InboxDatabase;
    /// # fn example<Db: InboxDatabase>(admin: Admin<Db>) {
    /// # #[derive(Clone)]
    /// # struct User;
    /// // Your authentication middleware adds a `User` to each request.
    /// let dashboard = Dashboard::new(admin, |request| {
    ///     request.extensions.get::<User>().map_or(Access::Denied, |_| Access::Read)
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn new(
        admin: Admin<Db>,
        authorize: impl Fn(&Parts) -> Access + Send + Sync + 'static,
    ) -> Self {
        Self {
            admin,
            authorize: Box::new(authorize),
            status: SharedStatus::default(),
            started: Started::default(),
        }
    }

    /// Returns a router that serves the dashboard at `/`. It can be nested under any path.
    ///
    /// Use axum's `nest_service`. With `nest`, the path is not found if it ends with a slash.
    pub fn router<State: Clone + Send + Sync + 'static>(self) -> Router<State> {
        self.routes(&["/"]).with_state(())
    }

    #[inline(never)] // See `precompiled`.
    fn routes(self, paths: &[&str]) -> Router {
        let page = Arc::new(self);
        let respond = move |request: Request| async move { page.respond(request).await };
        let methods = get(respond.clone()).post(respond);
        let add = |router: Router, path: &&str| router.route(path, methods.clone());
        paths.iter().fold(Router::new(), add)
    }

    /// Serves the dashboard on a loopback address until `shutdown` completes.
    ///
    /// Every local user can connect to that address. The pages are at `/`, and also at `/{token}/` for any token, so
    /// `authorize` can require a secret in the path, as `inbox dashboard` does. Links keep the path.
    ///
    /// To prevent DNS rebinding attacks, requests are rejected unless their `Host` header is `localhost` or a loopback
    /// address.
    ///
    /// # Errors
    ///
    /// Returns an error if the listener is not bound to a loopback address.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has the same effect as `shutdown`: the dashboard stops accepting connections, and actions
    /// that have already started continue in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::Admin;
    /// # use inbox_console::{Access, Dashboard};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>, random_token: &str) -> std::io::Result<()> {
    /// let path = format!("/{random_token}/");
    /// let dashboard = Dashboard::new(admin, move |request| {
    ///     if request.uri.path() == path { Access::Read } else { Access::Denied }
    /// });
    /// let listener = tokio::net::TcpListener::bind("127.0.0.1:7878").await?;
    /// dashboard.serve(listener, inbox_runtime::shutdown_signal()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let serving = serve_on_loopback(self.routes(&["/", "/{token}/"]), listener)?;
        tokio::select! {
            ended = serving => ended,
            () = shutdown => Ok(()),
        }
    }

    async fn respond(&self, request: Request) -> Response {
        let (request, body) = request.into_parts();
        let by = match (self.authorize)(&request) {
            Access::Denied => return (StatusCode::FORBIDDEN, "access denied").into_response(),
            Access::Read => None,
            Access::Change(name) => Some(name),
        };
        let Ok(token) = Token::of(&request.headers) else {
            return (
                StatusCode::INTERNAL_SERVER_ERROR,
                "cannot generate a CSRF token",
            )
                .into_response();
        };
        let mut params = Params::default();
        params.add(request.uri.query().unwrap_or_default().as_bytes());
        let file = |kind, text: &'static str| {
            token.protect(([(header::CONTENT_TYPE, kind)], text).into_response())
        };
        let status = match params.get("view") {
            // An action does not wait for the status.
            _ if request.method == Method::POST => None,
            Some("style") => return file("text/css", STYLE),
            Some("script") => return file("text/javascript", SCRIPT),
            _ => Some(self.status.for_page(&self.admin, &params).await),
        };
        let last = self.status.last().await;
        let page_request = PageRequest {
            params,
            installation: last
                .as_ref()
                .map_or_else(|| self.admin.address(), |it| it.installation.clone()),
            status: last.as_deref().filter(|_| !matches!(status, Some(Err(_)))),
            by: by.as_deref(),
            token: by.is_some().then_some(&*token.text),
            started: &self.started,
        };
        let response = match status {
            None => self.submit(&request, body, &page_request, &token).await,
            Some(status) => show(&self.admin, &page_request, status.as_deref())
                .await
                .map(|page| page.into_response()),
        };
        let is_action = request.method == Method::POST;
        token.protect(response.unwrap_or_else(|error| error_page(&page_request, is_action, error)))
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
            .ok_or_else(|| forbidden("you have read-only access"))?;
        // Take the action and its confirmation only from the form. A link on another site could set query parameters.
        let mut form = [
            "token", "action", "target", "sure", "as_of", "count", "digest",
        ]
        .iter()
        .fold(page_request.params.clone(), |form, name| form.without(name));
        form.add(&to_bytes(body, MAX_FORM_BYTES).await.unwrap_or_default());
        if !token.accepts(&request.headers, form.get("token")) {
            return Err(forbidden(
                "the CSRF check failed; reload the page, and make sure that cookies are enabled, and that any \
                 proxy forwards the `Host` header",
            ));
        }
        change(&self.admin, page_request, &form, by.to_owned()).await
    }
}

type Serving = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

fn serve_on_loopback(routes: Router, listener: TcpListener) -> io::Result<Serving> {
    let address = listener.local_addr()?;
    if !address.ip().is_loopback() {
        return Err(io::Error::other(format!(
            "cannot serve the dashboard on {address}, because it has no login; bind to 127.0.0.1, or put \
                 `Dashboard::router` behind your own authentication"
        )));
    }
    let loopback_only =
        async |request: Request, next: Next| match is_loopback_host(request.headers()) {
            true => next.run(request).await,
            false => (
                StatusCode::MISDIRECTED_REQUEST,
                "open the dashboard at localhost",
            )
                .into_response(),
        };
    let serving = axum::serve(listener, routes.layer(from_fn(loopback_only)));
    Ok(Box::pin(serving.into_future()))
}

/// Compiles the dashboard here for each enabled database, so that applications only link to it.
///
/// rustc reuses a dependency's instance of a generic function if that function is `#[inline(never)]`.
#[cfg(not(test))]
#[allow(dead_code, reason = "naming a function in a static instantiates it")]
mod precompiled {
    #[cfg(feature = "postgres")]
    static POSTGRES: Routes<sqlx::Postgres> = super::Dashboard::routes;
    #[cfg(feature = "mysql")]
    static MYSQL: Routes<sqlx::MySql> = super::Dashboard::routes;
    #[cfg(feature = "sqlite")]
    static SQLITE: Routes<sqlx::Sqlite> = super::Dashboard::routes;

    type Routes<Db> = fn(super::Dashboard<Db>, &[&str]) -> axum::Router;
}

impl<Db: InboxDatabase> fmt::Debug for Dashboard<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dashboard").finish_non_exhaustive()
    }
}
