//! Propagates trace context between messages, without depending on a specific OpenTelemetry version.

use std::borrow::Cow;
use std::sync::Arc;

use inbox_core::Headers;
use tracing::Span;

/// A bridge between `tracing` spans and the trace context in message headers.
///
/// Pass an implementation to [`InboxBuilder::propagator`](crate::InboxBuilder::propagator). The
/// [guide](crate::guide::monitoring#traces) has a complete one for `tracing-opentelemetry`.
///
/// # Examples
///
/// This propagator logs the incoming trace context, and forwards it unchanged:
///
/// ```
/// # use inbox_runtime::{Headers, monitor::Propagator};
/// # use tracing::Span;
/// struct LogParent;
///
/// impl Propagator for LogParent {
///     fn extract(&self, headers: &Headers, _: &Span) {
///         tracing::debug!("traceparent: {:?}", headers.get_str("traceparent"));
///     }
///
///     fn inject(&self, _: &Span) -> Headers {
///         Headers::new()
///     }
/// }
/// ```
pub trait Propagator: Send + Sync + 'static {
    /// Sets the parent of `span` from the `traceparent` header. The span is new and has not been entered yet.
    fn extract(&self, headers: &Headers, span: &Span);

    /// Returns the `traceparent` and `tracestate` headers that identify `span` as the parent of an outgoing message.
    ///
    /// If the result is empty, the outgoing message inherits the trace headers of the message being handled.
    fn inject(&self, span: &Span) -> Headers;
}

/// The application's propagator, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Traces(pub(crate) Option<Arc<dyn Propagator>>);

impl Traces {
    pub(crate) fn continued(&self, headers: &Headers, span: Span) -> Span {
        if let Some(propagator) = &self.0 {
            propagator.extract(headers, &span);
        }
        span
    }

    /// Returns the trace headers for an outgoing message: those of the current span, or else the `received` ones.
    pub(crate) fn current<'h>(&self, received: &'h Headers) -> Cow<'h, Headers> {
        let own = self
            .0
            .as_ref()
            .map(|propagator| propagator.inject(&Span::current()));
        own.filter(|own| !own.is_empty())
            .map_or(Cow::Borrowed(received), Cow::Owned)
    }
}
