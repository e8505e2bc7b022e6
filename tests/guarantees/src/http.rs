//! A small HTTP client, for tests that send webhooks.

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, Request};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use inbox_core::BoxError;

/// An HTTP/1.1 client whose clones share a connection pool. Dropping a request's future closes its connection.
#[derive(Debug, Clone)]
pub struct Client(legacy::Client<HttpConnector, Body>);

impl Default for Client {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self(legacy::Client::builder(TokioExecutor::new()).build(connector))
    }
}

impl Client {
    /// Sends a GET request and reads the whole response.
    pub async fn get(&self, url: &str) -> Response {
        self.send(Request::get(url).body(Body::empty()).unwrap())
            .await
            .unwrap()
    }

    /// Posts `body` to `url`. Panics if there is no response.
    pub async fn post(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Response {
        let mut request = Request::post(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(body.into()).unwrap()).await.unwrap()
    }

    /// Sends a request. Returns an error if the connection fails.
    pub async fn send(&self, request: Request<Body>) -> Result<Response, BoxError> {
        let (head, body) = self.0.request(request).await?.into_parts();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body: to_bytes(Body::new(body), usize::MAX).await?,
        })
    }
}

/// A response with its complete body.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl Response {
    /// Returns a header as text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the body as text.
    #[must_use]
    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}
