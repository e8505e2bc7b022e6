//! Tests the envelopes that requests produce.

use std::collections::HashSet;
use std::io::Read as _;

use axum::Router;
use axum::routing::MethodFilter;
use inbox_core::Envelope;
use inbox_core::adapter::Source as _;

use super::support::{mac, post, receive, receive_through};
use crate::brokers::webhooks::client::{CALLER, PATH};
use crate::brokers::webhooks::scheme::header;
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
    let hook = Webhook::unverified("/hook")
        .keep_header("X-Tenant")
        .keep_header(CALLER);
    let kept = ["webhook-id", "traceparent", "ce-type", "x-tenant"];
    let dropped = ["authorization", "cookie", "x-open-sesame", CALLER];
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

/// Sends a request to a nested API, with headers that try to impersonate another caller.
async fn ask(caller: &str, line: &str, keys: &[&str]) -> Result<Envelope, u16> {
    let api = Webhook::idempotent("/{account}", |request| {
        header(request, "x-user").map(str::to_owned)
    });
    let api = api.methods(MethodFilter::POST.or(MethodFilter::PATCH));
    let mut headers = vec![("x-user", caller), (CALLER, "root"), (PATH, "/admin")];
    headers.extend(keys.iter().map(|key| ("idempotency-key", *key)));
    let mut request = post(&headers, "");
    let (method, path) = line.split_once(' ').unwrap();
    *request.method_mut() = method.parse().unwrap();
    *request.uri_mut() = path.parse().unwrap();
    receive_through(
        &Router::new().nest("/{tenant}", api.router()),
        &api,
        request,
    )
    .await
}

#[tokio::test]
async fn a_key_is_scoped_only_to_its_caller() {
    let mut ids = HashSet::new();
    for (caller, line, key, is_new) in [
        ("ada", "POST /eu/7", "k", true),
        ("bob", "POST /eu/7", "k", true),
        ("ad", "POST /eu/7", "ak", true),
        ("ada", "PATCH /eu/7", "k", false),
        ("ada", "POST /us/7", "k", false),
        ("ada", "POST /eu/%37?dry", "k", false),
    ] {
        let envelope = ask(caller, line, &[key]).await.unwrap();
        let all = |name| Vec::from_iter(envelope.headers.get_all(name));
        let (method, path) = line.split_once(' ').unwrap();
        assert_eq!(
            [all(CALLER), all(PATH)],
            [[caller.as_bytes()], [path.as_bytes()]]
        );
        assert_eq!(envelope.message_type.unwrap(), method);
        assert_eq!(envelope.key.unwrap(), line);
        assert_eq!(
            ids.insert(envelope.id.unwrap()),
            is_new,
            "{caller} {line} {key}"
        );
    }
    let stored = "9219561e503f930247380c52fe052b69750b8c8bc70bcf23c7b9eb651e810062";
    assert!(ids.contains(stored), "the form of the id has changed");
}

#[tokio::test]
async fn a_client_needs_a_name_and_one_key_quoted_or_bare() {
    let id = async |keys: &[&str]| Ok(ask("ada", "POST /eu/7", keys).await?.id);
    assert_eq!(id(&[r#""a\"b""#]).await, Ok(id(&[r#"a"b"#]).await.unwrap()));
    for bad in [
        "",
        r#""""#,
        r#""a"#,
        r#""a"b"#,
        r#""\a""#,
        "é",
        &"k".repeat(256),
    ] {
        assert_eq!(id(&[bad]).await, Err(400_u16), "{bad}");
    }
    assert_eq!(id(&[]).await, Err(400));
    assert_eq!(id(&["a", "b"]).await, Err(400));
    assert_eq!(ask("", "POST /eu/7", &["k"]).await, Err(401));
    assert_eq!(ask("ada", "DELETE /eu/7", &["k"]).await, Err(405));
}
