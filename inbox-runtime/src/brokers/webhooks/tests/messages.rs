//! Tests the envelopes that requests produce.

use std::io::Read as _;

use inbox_core::adapter::Source as _;

use super::support::{mac, post, receive};
use crate::brokers::webhooks::senders::HmacHeader;
use crate::brokers::webhooks::source::Webhook;

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    let mut encoder = flate2::bufread::GzEncoder::new(plain, flate2::Compression::fast());
    encoder.read_to_end(&mut packed).unwrap();
    packed
}

#[tokio::test]
async fn only_headers_that_are_known_or_asked_for_are_kept() {
    let hook = Webhook::unverified("/hook").keep_header("X-Tenant");
    let kept = ["webhook-id", "traceparent", "ce-type", "x-tenant"];
    let dropped = ["authorization", "cookie", "x-open-sesame", "x-api-key"];
    let headers = [kept, dropped].map(|names| names.map(|name| (name, "value")));
    let envelope = receive(&hook, post(&headers.concat(), "")).await.unwrap();
    assert_eq!(
        Vec::from_iter(envelope.headers.iter().map(|(name, _)| name)),
        kept
    );
}

#[tokio::test]
async fn a_body_declared_as_json_must_be_valid_json() {
    let hook = Webhook::unverified("/hook");
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    for (content_type, body, refusal) in [
        ("application/json", "{", Some(400)),
        (
            "application/vnd.bank+JSON; charset=utf-8",
            "{} x",
            Some(400),
        ),
        ("application/json", &nested(100_000), Some(400)),
        ("application/json", &format!("[{0},{0}]", nested(127)), None),
        ("application/json", &format!(r#""\"{}""#, nested(200)), None),
        ("application/json", r#"["\ud83d",1e999]"#, None),
        ("application/json", "\u{feff}{}", None),
        ("application/json", "", None),
        ("text/plain", "{", None),
    ] {
        let request = post(&[("content-type", content_type)], body.to_owned());
        assert_eq!(receive(&hook, request).await.err(), refusal, "{body:.20}");
    }
}

#[tokio::test]
async fn a_compressed_body_is_kept_as_it_was_verified_and_a_bomb_is_too_large() {
    let (plain, huge) = (br#"{"event":"paid"}"#.to_vec(), vec![b' '; 1001]);
    let (packed, bomb, broken) = (gzip(&plain), gzip(&huge), gzip(&plain)[..15].to_vec());
    let as_sent = HmacHeader::new("x-mac", "key");
    let inflated = as_sent.clone().signed_before_compression();
    for (scheme, sent, signed, refusal) in [
        (&as_sent, &packed, &packed, None),
        (&as_sent, &packed, &plain, Some(401)),
        (&as_sent, &bomb, &bomb, Some(413)),
        (&as_sent, &bomb, &plain, Some(401)),
        (&as_sent, &broken, &broken, Some(400)),
        (&inflated, &packed, &plain, None),
        (&inflated, &packed, &packed, Some(401)),
        (&inflated, &bomb, &huge, Some(413)),
    ] {
        let hook = Webhook::new("/hook", scheme.clone()).max_body(1000);
        let signature = hex::encode(mac("key", signed));
        let request = post(
            &[("content-encoding", "gzip"), ("x-mac", &signature)],
            sent.clone(),
        );
        let received = receive(&hook, request).await;
        assert_eq!(received.clone().err(), refusal, "{scheme:?}");
        if let Ok(envelope) = received {
            assert_eq!(envelope.payload, signed);
            assert_eq!(envelope.body().unwrap(), plain);
            assert_eq!(
                envelope.headers.get("content-encoding").is_some(),
                sent == signed
            );
        }
    }
}

#[tokio::test]
async fn no_header_changes_the_id_or_the_body_of_a_signed_cloud_event() {
    let hook = Webhook::new("/hook", HmacHeader::new("x-mac", "key"));
    let event = br#"{"specversion":"1.0","source":"/shop","id":"1","data":7}"#.to_vec();
    for body in [gzip(&event), event] {
        let signature = hex::encode(mac("key", &body));
        for unsigned in [
            ("content-type", "application/cloudevents+json"),
            ("content-type", "application/cloudevents-batch+json"),
            ("content-type", "text/plain"),
            ("content-encoding", "gzip"),
            ("content-encoding", "identity"),
        ] {
            let headers = [
                ("x-mac", signature.as_str()),
                ("webhook-id", "2"),
                ("ce-id", "3"),
                ("ce-source", "/shop"),
                unsigned,
            ];
            let envelope = receive(&hook, post(&headers, body.clone())).await.unwrap();
            let id = envelope.identify(&hook.id_places(), None, None);
            assert_eq!(id.unwrap().as_str(), "5:/shop:1", "{unsigned:?}");
            assert_eq!(&*envelope.body().unwrap(), b"7");
            assert_eq!(envelope.payload, body);
        }
    }
}
