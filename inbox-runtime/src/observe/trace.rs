//! Creates spans that follow OpenTelemetry's messaging conventions, without depending on a specific version of its API.

use std::borrow::Cow;
use std::sync::Arc;

use inbox_core::extract::Headers;
use inbox_core::{Envelope, MessageId};
use tracing::Span;
use tracing::field::Empty;

/// A bridge between `tracing` spans and the trace context in message headers.
///
/// Pass an implementation to [`InboxBuilder::propagator`](crate::InboxBuilder::propagator). The
/// [module's documentation](crate::monitor#traces) lists the spans, and the repository's `examples/observed` has a
/// complete propagator for `tracing-opentelemetry`.
///
/// # Attributes
///
/// Spans have the attributes `messaging.system`, `messaging.destination.name`, `messaging.operation.name`,
/// `messaging.operation.type`, and either `messaging.message.id` or `messaging.batch.message_count`. For a consumer,
/// the destination is the name of the source, and `messaging.consumer.group.name` is the consumer.
///
/// A span that failed has the error status and an `error.type`. Duplicates and postponed messages are not errors.
///
/// - For `process`, the type is `handler` (an error, panic or timeout), `rejected`, `undecodable`, `configuration`,
///   `conflict`, `database` or `shutdown`. If a message is dead-lettered without running, it is the dead letter's
///   reason.
/// - For `send`, it is `unroutable`, `rejected`, `invalid` or `failed`.
///
/// # Examples
///
/// This propagator logs the incoming trace context, and forwards it unchanged:
///
/// ```
/// # use inbox_runtime::extract::Headers;
/// # use inbox_runtime::monitor::Propagator;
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

    /// Links the span of a batch to the trace of one of its messages. The default implementation does nothing.
    fn link(&self, headers: &Headers, span: &Span) {
        let _ = (headers, span);
    }
}

/// Creates a span with the fields that all messaging spans have.
///
/// Every log line repeats the fields of its span, so those that only OpenTelemetry needs require a propagator.
macro_rules! messaging_span {
    ($traces:expr, $name:literal, $kind:literal, $operation:literal, $destination:expr, $($fields:tt)*) => {
        tracing::info_span!(
            $name,
            "otel.name" = $traces.is_enabled().then(|| span_name($operation, $destination)),
            "otel.kind" = $traces.is_enabled().then_some($kind),
            "otel.status_code" = Empty,
            "error.type" = Empty,
            "messaging.operation.name" = $traces.is_enabled().then_some($operation),
            "messaging.operation.type" = $traces.is_enabled().then_some($operation),
            "messaging.destination.name" = $destination,
            $($fields)*
        )
    };
}

fn span_name(operation: &str, destination: Option<&str>) -> String {
    match destination {
        None | Some("") => operation.to_owned(),
        Some(destination) => format!("{operation} {destination}"),
    }
}

/// Marks a span as failed, if there is an error.
pub(crate) fn record_error(span: &Span, error_type: Option<&'static str>) {
    if let Some(error_type) = error_type {
        span.record("otel.status_code", "error");
        span.record("error.type", error_type);
    }
}

/// The application's propagator, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Traces(pub(crate) Option<Arc<dyn Propagator>>);

impl Traces {
    const fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the span in which a consumer processes one message.
    pub(crate) fn process(
        &self,
        system: &str,
        source: &str,
        consumer: &str,
        id: &MessageId,
        headers: &Headers,
    ) -> Span {
        let span = messaging_span!(
            self,
            "inbox.process",
            "consumer",
            "process",
            Some(source),
            "messaging.system" = system,
            "messaging.message.id" = id.as_str(),
            "tenant" = id.tenant(),
            "messaging.consumer.group.name" = consumer,
        );
        if let Some(propagator) = &self.0 {
            propagator.extract(headers, &span);
        }
        span
    }

    /// Returns the span of a batch. `source` is `None` if the messages come from several.
    pub(crate) fn process_batch<'h>(
        &self,
        system: &str,
        source: Option<&str>,
        consumer: &str,
        tenant: Option<&str>,
        messages: impl Iterator<Item = &'h Headers> + Clone,
    ) -> Span {
        let span = messaging_span!(
            self,
            "inbox.process_batch",
            "consumer",
            "process",
            source,
            "messaging.system" = system,
            "messaging.consumer.group.name" = consumer,
            "tenant" = tenant,
            // `tracing-opentelemetry` exports unsigned numbers as text.
            "messaging.batch.message_count" = messages.clone().count().cast_signed(),
        );
        if let Some(propagator) = &self.0 {
            messages.for_each(|headers| propagator.link(headers, &span));
        }
        span
    }

    /// Returns the span in which the relay sends a message, and makes it the parent of the message's consumers.
    pub(crate) fn send(
        &self,
        system: &str,
        destination: &str,
        envelope: &mut Envelope,
    ) -> Option<Span> {
        let propagator = self.0.as_ref()?;
        let span = messaging_span!(
            self,
            "inbox.send",
            "producer",
            "send",
            Some(destination),
            "messaging.system" = system,
            "messaging.message.id" = envelope.id.as_deref(),
        );
        propagator.extract(&envelope.headers, &span);
        for (name, value) in propagator.inject(&span).iter() {
            // A new header could exceed the broker's limits, which were checked when the message was published.
            if envelope.headers.get(name).is_some() {
                envelope.headers.set(name, value.to_vec());
            }
        }
        Some(span)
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
