//! Carries a trace from message to message, without depending on a version of OpenTelemetry.

use std::borrow::Cow;
use std::sync::Arc;

use inbox_core::Headers;
use tracing::Span;

/// Links the spans of `tracing` with the trace that a message's headers name. The [guide](crate::guide::monitoring#traces) has one
/// for tracing-opentelemetry.
pub trait Propagator: Send + Sync + 'static {
    /// Makes `span`, which is new and was never entered, a child of the span in `traceparent`.
    fn extract(&self, headers: &Headers, span: &Span);

    /// The headers `traceparent` and `tracestate` that name `span` as the parent.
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

    /// The trace for what is published now: the current span, or else the one that the message in hand came with.
    pub(crate) fn current<'h>(&self, received: &'h Headers) -> Cow<'h, Headers> {
        let own = self
            .0
            .as_ref()
            .map(|propagator| propagator.inject(&Span::current()));
        own.filter(|own| !own.is_empty())
            .map_or(Cow::Borrowed(received), Cow::Owned)
    }
}
