//! Protection against CSRF, framing, script injection and DNS rebinding.

use std::net::IpAddr;

use axum::http::header::{self, HeaderMap, HeaderValue};
use axum::http::uri::Authority;
use axum::response::Response;

const COOKIE: &str = "inbox_token=";

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; \
                      base-uri 'none'; frame-ancestors 'none'";

/// Returns 128 random bits as 32 hexadecimal digits.
pub(crate) fn random_token() -> Result<String, getrandom::Error> {
    Ok(format!(
        "{:016x}{:016x}",
        getrandom::u64()?,
        getrandom::u64()?
    ))
}

/// A double-submit CSRF token, sent as both a cookie and a form field. Any instance of a service can verify it.
pub(super) struct Token {
    pub(super) text: String,
    is_new: bool,
}

impl Token {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, getrandom::Error> {
        let cookies = headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|line| line.to_str().ok());
        let mut tokens = cookies
            .flat_map(|line| line.split(';'))
            .filter_map(|cookie| cookie.trim().strip_prefix(COOKIE));
        Ok(match tokens.find(|token| token.len() == 32) {
            Some(token) => Self {
                text: token.to_owned(),
                is_new: false,
            },
            None => Self {
                text: random_token()?,
                is_new: true,
            },
        })
    }

    /// Checks the token and the origin. A site on another port or subdomain can set the cookie, but not these headers.
    pub(super) fn accepts(&self, headers: &HeaderMap, repeated: Option<&str>) -> bool {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let is_from_here = match (text("sec-fetch-site"), text("origin")) {
            (Some(site), _) => site == "same-origin",
            // Over plain HTTP, browsers send `Origin` but not `Sec-Fetch-Site`.
            (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, host)| {
                [text("host"), text("x-forwarded-host")].contains(&Some(host))
            }),
            (None, None) => true,
        };
        is_from_here && repeated == Some(&self.text)
    }

    /// Adds the security headers, and sets the cookie if the token is new.
    pub(super) fn protect(&self, mut response: Response) -> Response {
        let headers = response.headers_mut();
        for (name, value) in [
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "same-origin"),
            (header::CACHE_CONTROL, "no-store"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let cookie =
            HeaderValue::try_from(format!("{COOKIE}{}; HttpOnly; SameSite=Lax", self.text));
        if let Some(cookie) = cookie.ok().filter(|_| self.is_new) {
            headers.append(header::SET_COOKIE, cookie);
        }
        response
    }
}

/// Prevents DNS rebinding, in which another site points its own host name at 127.0.0.1.
pub(super) fn is_loopback_host(headers: &HeaderMap) -> bool {
    let host = headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    host.is_some_and(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name == "localhost"
            || name
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
    })
}
