//! Tests signature verification and the checks of the settings.

use std::time::{Duration, SystemTime};

use axum::http::HeaderValue;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use inbox_core::Place;
use inbox_core::adapter::{Purpose, Source as _};
use proptest::prelude::*;

use super::support::{mac, post, receive};
use crate::brokers::damage::damaged;
use crate::brokers::webhooks::senders::{
    GitHub, HmacHeader, Shopify, Slack, StandardWebhooks, Stripe,
};
use crate::brokers::webhooks::source::Webhook;

const BODY: &str = r#"{"id":"e-1","type":"paid"}"#;

/// Request headers, with the signature last.
type Headers = Vec<(&'static str, String)>;

/// Signs `BODY` with these keys at this time.
type Sign = fn(&[&str], u64) -> Headers;

fn standard(names: [&'static str; 3], keys: &[&str], time: u64) -> Headers {
    let sign = |key: &&str| {
        format!(
            "v1,{}",
            BASE64.encode(mac(key, format!("e-1.{time}.{BODY}")))
        )
    };
    let signatures = Vec::from_iter(keys.iter().map(sign)).join(" ");
    names
        .into_iter()
        .zip(["e-1".to_owned(), time.to_string(), signatures])
        .collect()
}

fn stripe(keys: &[&str], time: u64) -> Headers {
    let sign = |key: &&str| format!(",v1={}", hex::encode(mac(key, format!("{time}.{BODY}"))));
    let signatures = String::from_iter(keys.iter().map(sign));
    vec![("stripe-signature", format!("t={time}{signatures}"))]
}

fn beside(names: [&'static str; 3], signature: String) -> Headers {
    names
        .into_iter()
        .zip(["e-1".to_owned(), "paid".to_owned(), signature])
        .collect()
}

/// Returns endpoints that accept the keys `new` and `old`. The first three schemes sign a timestamp.
fn senders() -> [(Webhook, Sign); 6] {
    let svix = Webhook::new(
        "/hook",
        StandardWebhooks::new("whsec_bmV3").or_secret("b2xk"),
    );
    let plain = Webhook::new("/hook", HmacHeader::new("X-Mac", "new").or_secret("old"));
    [
        (svix.clone(), |keys, time| {
            standard(
                ["webhook-id", "webhook-timestamp", "webhook-signature"],
                keys,
                time,
            )
        }),
        (svix, |keys, time| {
            standard(["svix-id", "svix-timestamp", "svix-signature"], keys, time)
        }),
        (
            Webhook::new("/hook", Stripe::new("new").or_secret("old")),
            stripe,
        ),
        (
            Webhook::new("/hook", GitHub::new("new").or_secret("old")),
            |keys, _| {
                let names = ["x-github-delivery", "x-github-event", "x-hub-signature-256"];
                beside(names, format!("sha256={}", hex::encode(mac(keys[0], BODY))))
            },
        ),
        (
            Webhook::new("/hook", Shopify::new("new").or_secret("old")),
            |keys, _| {
                let names = [
                    "x-shopify-webhook-id",
                    "x-shopify-topic",
                    "x-shopify-hmac-sha256",
                ];
                beside(names, BASE64.encode(mac(keys[0], BODY)))
            },
        ),
        (plain, |keys, _| {
            beside(
                ["webhook-id", "ce-type", "x-mac"],
                hex::encode(mac(keys[0], BODY)),
            )
        }),
    ]
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Returns `true` if the request is accepted, and checks its envelope. A rejected request must get a 401.
async fn gets_in(hook: &Webhook, headers: &Headers, body: &str) -> bool {
    let headers = Vec::from_iter(headers.iter().map(|(name, value)| (*name, value.as_str())));
    let received = receive(hook, post(&headers, body.to_owned())).await;
    let Ok(envelope) = received else {
        assert_eq!(received, Err(401), "{headers:?}");
        return false;
    };
    let id = envelope.identify(&hook.id_places(), None, None);
    assert_eq!(id.unwrap().as_str(), "e-1");
    assert_eq!(envelope.type_name().as_deref(), Some("paid"));
    assert!(!envelope.to_document().contains(headers.last().unwrap().1));
    true
}

#[tokio::test]
async fn only_the_exact_bytes_signed_with_a_known_secret_are_accepted() {
    for (hook, sign) in senders() {
        for (key, body, is_good) in [
            ("new", BODY, true),
            ("old", BODY, true),
            ("other", BODY, false),
            ("new", &BODY.replace('1', "2"), false),
            ("new", &BODY.replace(':', ": "), false),
        ] {
            let headers = sign(&[key], now());
            assert_eq!(
                gets_in(&hook, &headers, body).await,
                is_good,
                "{key} {body} {headers:?}"
            );
        }
        let mut unsigned = sign(&["new"], now());
        let (name, good) = unsigned.pop().unwrap();
        assert!(!gets_in(&hook, &unsigned, BODY).await, "no {name}");
        for bad in ["", "v1,", &format!("{good}é"), &good[..good.len() - 4]] {
            let headers = [&unsigned[..], &[(name, bad.to_owned())]].concat();
            assert!(!gets_in(&hook, &headers, BODY).await, "{headers:?}");
        }
    }
}

#[tokio::test]
async fn one_valid_signature_within_the_tolerance_is_enough() {
    for (hook, sign) in &senders()[..3] {
        for (time, is_good) in [
            (now() - 200, true),
            (now() + 200, true),
            (now() - 360, false),
            (now() + 360, false),
            (u64::MAX, false),
        ] {
            let headers = sign(&["other", "new"], time);
            assert_eq!(gets_in(hook, &headers, BODY).await, is_good, "{headers:?}");
        }
    }
    let patient = Webhook::new(
        "/hook",
        Stripe::new("new").tolerance(Duration::from_hours(1)),
    );
    assert!(gets_in(&patient, &stripe(&["new"], now() - 360), BODY).await);
}

#[tokio::test]
async fn a_signed_id_cannot_be_shadowed_by_an_unsigned_one() {
    let [_, (svix, sign), ..] = senders();
    let mut headers = sign(&["new"], now());
    headers.insert(0, ("webhook-id", "e-2".to_owned()));
    assert!(!gets_in(&svix, &headers, BODY).await);
}

#[tokio::test]
async fn a_sender_that_signs_its_ids_cannot_be_given_a_cloud_event_id() {
    for (hook, sign) in &senders()[..3] {
        let signed = sign(&["new"], now());
        let mut headers =
            Vec::from_iter(signed.iter().map(|(name, value)| (*name, value.as_str())));
        headers.extend([
            ("ce-id", "e-2"),
            ("ce-source", "/forged"),
            ("content-type", "application/cloudevents+json"),
        ]);
        let envelope = receive(hook, post(&headers, BODY)).await.unwrap();
        let id = |places: Vec<Place>| {
            envelope
                .identify(&places, None, None)
                .ok()
                .map(|id| id.to_string())
        };
        assert_eq!(
            [
                hook.id_places(),
                vec![Place::payload("/id")],
                vec![Place::CloudEventId]
            ]
            .map(id),
            [Some("e-1".to_owned()), Some("e-1".to_owned()), None]
        );
    }
}

#[test]
fn each_mistake_is_one_problem_without_a_secret_or_a_panic() {
    let at = |path: &str| Webhook::unverified(path);
    for good in ["/", "/a/", "/v1.0/a:b"] {
        assert_eq!(at(good).problems(), [""; 0]);
        let _ = at(good).router::<()>();
    }
    let paths = ["", "a", "/:a", "/*a", "/a}", "/a?b", "/é"];
    let others = [
        (at("/{tenant}"), "share their ids"),
        (at("/{"), "share their ids"),
        (Webhook::new("/", Stripe::new("")), "1 is empty"),
        (
            Webhook::new("/", StandardWebhooks::new("whsec_")),
            "is empty",
        ),
        (
            Webhook::new("/", StandardWebhooks::new("hush!")),
            "not Base64",
        ),
        (
            Webhook::new("/", GitHub::new("hush").or_secret("")),
            "2 is empty",
        ),
        (Webhook::new("/", Shopify::new("hush\n")), "line break"),
        (
            Webhook::new("/", HmacHeader::new("hush=", "x-mac")),
            "header name",
        ),
        (
            Webhook::new("/", Stripe::new("hush").tolerance(Duration::ZERO)),
            "tolerance(0ns)",
        ),
        (at("/").keep_header("a b"), r#""a b""#),
        (at("/").max_body(usize::MAX), "max_buffered("),
        (at("/").max_buffered(usize::MAX).max_body(0), "`max_body`"),
        (at("/").deadline(Duration::ZERO), "`deadline`"),
    ];
    for (hook, says) in paths
        .map(|path| (at(path), "the path"))
        .into_iter()
        .chain(others)
    {
        let _ = hook.router::<()>();
        let found = hook.problems();
        assert!(
            found.len() == 1 && found[0].contains(says) && !found[0].contains("hush"),
            "{hook:?}: {found:?}"
        );
    }
}

#[test]
fn a_source_cannot_put_unsigned_input_before_a_signed_id() {
    let stripe = Webhook::new("/", Stripe::new("hush")).keep_header("x-id");
    let standard = Webhook::new("/", StandardWebhooks::new("hush"));
    let github = Webhook::new("/", GitHub::new("hush")).keep_header("x-id");
    let (header, body) = (|| Place::header("X-Id"), || Place::payload("/id"));
    for (hook, id, says) in [
        (&stripe, vec![header()], "signs its ids"),
        (
            &stripe,
            vec![Place::parts([body(), header()])],
            "signs its ids",
        ),
        (&standard, vec![Place::header("svix-id")], "signs its ids"),
        (
            &github,
            vec![header(), Place::CloudEventId],
            "signs its ids",
        ),
        (&github, vec![Place::header("x-other")], "keep_header"),
    ] {
        let found = Vec::from_iter(hook.place_problem(Purpose::Id, &id, false));
        assert!(
            found.len() == 1 && found[0].contains(says),
            "{id:?}: {found:?}"
        );
    }
    for (hook, purpose, places) in [
        (&stripe, Purpose::Id, vec![body()]),
        (&stripe, Purpose::Type, vec![header()]),
        (&standard, Purpose::Id, vec![Place::header("webhook-id")]),
        (&github, Purpose::Id, vec![body(), header()]),
    ] {
        assert_eq!(hook.place_problem(purpose, &places, false), None);
    }
}

/// Returns the payload that reaches the inbox, if any. Leaves out the headers that HTTP cannot carry.
#[tokio::main(flavor = "current_thread")]
async fn delivered(
    hook: &Webhook,
    headers: &[(&'static str, Vec<u8>)],
    body: &[u8],
) -> Option<Vec<u8>> {
    let mut request = post(&[], body.to_vec());
    for (name, value) in headers {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            request.headers_mut().append(*name, value);
        }
    }
    Some(receive(hook, request).await.ok()?.payload.into())
}

fn slack(keys: &[&str], time: u64) -> Headers {
    let signature = hex::encode(mac(keys[0], format!("v0:{time}:{BODY}")));
    vec![
        ("x-slack-request-timestamp", time.to_string()),
        ("x-slack-signature", format!("v0={signature}")),
    ]
}

#[test]
fn any_request_is_rejected_unless_its_body_was_signed_with_a_known_secret() {
    let mut senders = Vec::from(senders());
    senders.push((Webhook::new("/hook", Slack::new("new")), slack));
    for (hook, sign) in senders {
        let signed = (
            "new|other",
            prop_oneof![3 => Just(now()), 1 => any::<u64>()],
        )
            .prop_flat_map(|(key, time)| {
                let headers = sign(&[&key], time).into_iter();
                (
                    Just(key),
                    Vec::from_iter(headers.map(|(name, value)| (Just(name), damaged(Just(value))))),
                )
            });
        proptest!(|((key, headers) in signed, body in damaged(Just(BODY)))| {
            if let Some(payload) = delivered(&hook, &headers, &body) {
                prop_assert_eq!((&*key, &*payload), ("new", BODY.as_bytes()));
            }
        });
    }
}
