//! Authenticates a request and converts it to an envelope.

use std::borrow::Cow;

use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Request};
use bytes::Bytes;
use inbox_core::__internal::{CLOUD_EVENTS_JSON, CONTENT_ENCODING, limit_decompression};
use inbox_core::{Envelope, Place};

use super::response::Rejection;
use super::scheme::{Scheme, copy_headers, header};
use super::settings::{Settings, describes_body};
use crate::brokers::common::property;

pub(super) fn envelope(
    settings: &Settings,
    request: &Parts,
    body: Bytes,
) -> Result<Envelope, Rejection> {
    let sent = sent(request, body);
    let envelope = verified(&*settings.scheme, request, sent, settings.max_body)?;
    described(settings, request, envelope)
}

/// Reads a test's message like an authentic request with its headers and payload. If the endpoint would reject that
/// request, the message stays as it is.
pub(super) fn as_if_requested(settings: &Settings, message: Envelope) -> Envelope {
    let (mut request, ()) = Request::new(()).into_parts();
    let content_type = message
        .content_type
        .as_ref()
        .map(|it| ("content-type", it.as_bytes()));
    for (name, value) in content_type.into_iter().chain(message.headers.iter()) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value))
        {
            request.headers.append(name, value);
        }
    }
    let Ok(mut read) = described(settings, &request, sent(&request, message.payload.clone()))
    else {
        return message;
    };
    read.id = read.id.or(message.id);
    read.message_type = read.message_type.or(message.message_type);
    read.key = read.key.or(message.key);
    read.published_at = message.published_at;
    read.correlation_id = read.correlation_id.or(message.correlation_id);
    read
}

fn sent(request: &Parts, body: Bytes) -> Envelope {
    let mut sent = Envelope::new(body);
    copy_headers(request, &mut sent, |name| name == CONTENT_ENCODING);
    sent
}

/// Adds the format, the headers and the properties to the payload of an authentic request.
fn described(
    settings: &Settings,
    request: &Parts,
    mut envelope: Envelope,
) -> Result<Envelope, Rejection> {
    envelope.content_type = header(request, "content-type").map(str::to_owned);
    if settings.is_signed {
        envelope = with_signed_format(envelope, settings.max_body);
    }
    limit_decompression(&mut envelope, Some(settings.max_body));
    // A signed body that cannot be read becomes a dead letter, because its sender may never send it again.
    if !settings.is_signed {
        envelope.check_json()?;
    }

    let is_event = envelope.is_structured_cloud_event();
    copy_headers(request, &mut envelope, |name| {
        settings.keeps(name) && !is_rival_id(settings, is_event, name)
    });
    envelope.id = settings
        .id_headers()
        .find_map(|name| property(&envelope.headers, name));
    settings.scheme.describe(request, &mut envelope);
    if settings.scheme.signs_id() {
        envelope.unsigned_headers = unsigned_headers(settings, &envelope)?;
    }
    // From here on the source's limit applies, as it will to a stored copy.
    limit_decompression(&mut envelope, None);
    Ok(envelope)
}

/// Names every header but the signed id. The attempt's timestamp is among them, because it differs between copies.
fn unsigned_headers(settings: &Settings, envelope: &Envelope) -> Result<Vec<String>, Rejection> {
    let headers = &envelope.headers;
    let id_header = settings
        .id_headers()
        .find(|name| headers.get(name).is_some());
    // The signature covers only one of the values.
    if let Some(name) = id_header
        && property(headers, name).is_none()
    {
        return Err(Rejection::invalid(format!(
            "the header `{name}` must have one value"
        )));
    }
    let is_id = |name: &str| id_header.is_some_and(|id| id.eq_ignore_ascii_case(name));
    let names = headers.iter().map(|(name, _)| name);
    let unsigned = names.filter(|name| !is_id(name) && !describes_body(name));
    Ok(unsigned.map(str::to_owned).collect())
}

/// Verifies the signature. The returned payload is exactly the bytes that were verified.
fn verified(
    scheme: &dyn Scheme,
    request: &Parts,
    mut sent: Envelope,
    limit: usize,
) -> Result<Envelope, Rejection> {
    if scheme.signs_inflated() {
        sent = Envelope::new(inflated(&sent, limit)?);
    }
    scheme.verify(request, &sent.payload)?;
    sent.inflated(limit)?;
    Ok(sent)
}

/// Decides from the signed bytes whether they are a CloudEvent or a form. Otherwise, unsigned headers could hide the id
/// in the body, or make another part of the body pose as the id.
fn with_signed_format(envelope: Envelope, limit: usize) -> Envelope {
    // The first byte identifies the compression (RFC 1952 and RFC 1950).
    let bare = Envelope::new(envelope.payload.clone());
    let bare = match envelope.payload.first() {
        Some(0x1f) => bare.header(CONTENT_ENCODING, "gzip"),
        Some(first) if first % 16 == 8 => bare.header(CONTENT_ENCODING, "deflate"),
        _ => bare,
    };
    let plain = Envelope::new(inflated(&bare, limit).unwrap_or_default());
    let declared = envelope.content_type.as_deref().unwrap_or_default();
    if ["/specversion", "/source", "/id"]
        .into_iter()
        .all(|attribute| plain.text_at(attribute).is_some())
    {
        bare.content_type(CLOUD_EVENTS_JSON)
    } else if plain.payload.starts_with(b"payload=") {
        bare.content_type("application/x-www-form-urlencoded")
    } else if declared.to_ascii_lowercase().contains("cloudevents") {
        envelope.content_type("application/json")
    } else {
        envelope
    }
}

/// Returns `true` if this header could override a signed id or attribute, or the id of a structured CloudEvent.
fn is_rival_id(settings: &Settings, is_event: bool, name: &str) -> bool {
    if settings.scheme.signs_id() && name.starts_with("ce-") {
        return is_event || name == "ce-id";
    }
    is_event
        && settings.id_places.contains(&Place::CloudEventId)
        && settings
            .id_headers()
            .any(|header| header.eq_ignore_ascii_case(name))
}

fn inflated(sent: &Envelope, limit: usize) -> Result<Bytes, Rejection> {
    Ok(match sent.inflated(limit)? {
        Cow::Borrowed(_) => sent.payload.clone(),
        Cow::Owned(bytes) => bytes.into(),
    })
}
