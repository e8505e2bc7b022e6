//! The headers of a message.

use std::fmt;

use bytes::Bytes;

/// The headers of a message, in their original order. A name can occur more than once.
///
/// Values are bytes, because brokers do not require them to be text. Names keep their spelling, but lookups ignore
/// ASCII case, because gateways and client libraries often change it. The `Debug` output shows only the names.
///
/// A handler can take `Headers` as an extractor.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::Headers;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>, headers: Headers) -> Result<(), HandlerError> {
///     let tenant = headers.get_str("x-tenant").ok_or_else(|| HandlerError::reject("no tenant"))?;
///     println!("charging a customer of {tenant}");
///     Ok(())
/// }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, Option<Bytes>)>);

impl Headers {
    /// Creates an empty list of headers.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Appends a header. Existing headers with the same name are kept.
    pub fn push(&mut self, name: impl Into<String>, value: impl Into<Bytes>) {
        self.0.push((name.into(), Some(value.into())));
    }

    /// Appends a header with a null value, which Kafka and AMQP allow.
    ///
    /// It is stored and published like any other header, but only [`entries`](Self::entries) returns it.
    pub fn push_null(&mut self, name: impl Into<String>) {
        self.0.push((name.into(), None));
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.retain(|(own, _)| !own.eq_ignore_ascii_case(name));
    }

    /// Replaces all values of `name`.
    pub fn set(&mut self, name: &str, value: impl Into<Bytes>) {
        self.remove(name);
        self.push(name, value);
    }

    /// Returns the first value of `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// Returns the first value of `name` as a string, or `None` if it is missing or not valid UTF-8.
    #[must_use]
    pub fn get_str(&self, name: &str) -> Option<&str> {
        self.get(name)
            .and_then(|value| std::str::from_utf8(value).ok())
    }

    /// Returns an iterator over all values of `name`.
    pub fn get_all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.iter()
            .filter(move |(other, _)| other.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }

    /// Returns an iterator over all headers, except those with a null value.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.entries()
            .filter_map(|(name, value)| Some((name, value?)))
    }

    /// Returns an iterator over all headers, with `None` for a null value.
    pub fn entries(&self) -> impl Iterator<Item = (&str, Option<&[u8]>)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_deref()))
    }

    /// Returns the number of headers, not counting those with a null value.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns `true` if there are no headers, not counting those with a null value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.entries().map(|(name, _)| name))
            .finish()
    }
}

impl<N: Into<String>, V: Into<Bytes>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        Self(
            headers
                .into_iter()
                .map(|(name, value)| (name.into(), Some(value.into())))
                .collect(),
        )
    }
}
