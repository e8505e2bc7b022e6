//! Connects the inbox's spans to OpenTelemetry through tracing-opentelemetry.

use std::collections::HashMap;

use inbox_runtime::extract::Headers;
use inbox_runtime::monitor::Propagator;
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;

/// Reads and writes `traceparent` and `tracestate`.
pub(crate) fn propagator() -> impl Propagator {
    W3c(TraceContextPropagator::new())
}

struct W3c(TraceContextPropagator);

impl W3c {
    fn context(&self, headers: &Headers) -> Context {
        let value = |name: &str| Some((name.to_owned(), headers.get_str(name)?.to_owned()));
        let carrier: HashMap<_, _> = self.0.fields().filter_map(value).collect();
        self.0.extract(&carrier)
    }
}

impl Propagator for W3c {
    fn extract(&self, headers: &Headers, span: &Span) {
        // Fails only if nothing records the span.
        let _ = span.set_parent(self.context(headers));
    }

    fn link(&self, headers: &Headers, span: &Span) {
        span.add_link(self.context(headers).span().span_context().clone());
    }

    fn inject(&self, span: &Span) -> Headers {
        let (mut carrier, mut headers) = (HashMap::new(), Headers::new());
        self.0.inject_context(&span.context(), &mut carrier);
        for (name, value) in carrier {
            headers.push(name, value);
        }
        headers
    }
}

/// Returns a subscriber that converts spans to OpenTelemetry spans and passes each finished one to `export`.
pub(crate) fn subscriber(export: fn(SpanData)) -> impl Subscriber {
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(Exporter(export))
        .build();
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("observed"));
    tracing_subscriber::registry()
        .with(EnvFilter::new(inbox_runtime::LOG_FILTER))
        .with(spans)
}

/// A stand-in for the exporter in `opentelemetry-otlp`.
#[derive(Debug)]
struct Exporter(fn(SpanData));

impl SpanExporter for Exporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        spans.into_iter().for_each(self.0);
        Ok(())
    }
}
