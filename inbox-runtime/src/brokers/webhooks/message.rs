//! Authenticates a request and converts it to an envelope.

use std::borrow::Cow;

use axum::http::request::Parts;
use bytes::Bytes;
use inbox_core::{CONTENT_ENCODING, Envelope};

use super::client;
use super::response::Rejection;
use super::scheme::{Scheme, copy_headers, header};
use super::settings::{Access, Settings, TypeFrom};
use crate::brokers::common::property;

pub(super) fn envelope(
    settings: &Settings,
    request: &Parts,
    body: Bytes,
) -> Result<Envelope, Rejection> {
    let mut sent = Envelope::new(body);
    copy_headers(request, &mut sent, |name| name == CONTENT_ENCODING);
    let mut envelope = match &settings.access {
        Access::Sender(scheme) => verified(&**scheme, request, sent, settings.max_body)?,
        Access::Client(caller) => {
            let mut envelope = client::identify(request, caller(request))?;
            // A retry must have the same payload, but gzip may include a timestamp.
            envelope.payload = inflated(&sent, settings.max_body)?;
            envelope
        }
    };
    envelope.content_type = header(request, "content-type").map(str::to_owned);
    envelope.check_json()?;

    copy_headers(request, &mut envelope, |name| is_kept(settings, name));
    if let Access::Sender(scheme) = &settings.access {
        envelope.id = settings
            .id_headers()
            .find_map(|name| property(&envelope.headers, name));
        scheme.describe(request, &mut envelope);
    }
    match &settings.type_from {
        Some(TypeFrom::Header(name)) => envelope.message_type = property(&envelope.headers, name),
        Some(TypeFrom::Pointer(pointer)) => envelope.message_type = envelope.text_at(pointer),
        None => {}
    }
    Ok(envelope)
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

fn inflated(sent: &Envelope, limit: usize) -> Result<Bytes, Rejection> {
    Ok(match sent.inflated(limit)? {
        Cow::Borrowed(_) => sent.payload.clone(),
        Cow::Owned(bytes) => bytes.into(),
    })
}

/// Keeps only known or requested headers, because envelopes are stored and any header could hold a credential.
fn is_kept(settings: &Settings, name: &str) -> bool {
    match name {
        CONTENT_ENCODING | client::CALLER | client::PATH => false,
        "traceparent" | "tracestate" | "idempotency-key" => true,
        _ => {
            name.starts_with("ce-")
                || settings
                    .named_headers()
                    .any(|named| named.eq_ignore_ascii_case(name))
        }
    }
}
