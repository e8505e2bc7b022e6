//! Checks that reading a hostile envelope never panics, and allocates in proportion to its size.
//!
//! The tests have their own binary because they count allocations. Each adapter's properties are next to its code.
#![allow(clippy::unwrap_used)] // Any error should fail the test.

#[path = "../src/brokers/damage.rs"]
mod damage;

use std::alloc::System;
use std::io::Read as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use damage::{damaged, damaged_text};
use flate2::Compression;
use flate2::read::{GzEncoder, ZlibEncoder};
use inbox_core::__internal::{
    CLOUD_EVENTS_JSON, CONTENT_ENCODING, MAX_CREATED_AHEAD, MAX_ID_BYTES,
};
use inbox_core::extract::Tenant;
use inbox_core::{Envelope, MessageId, Place};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::Value;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Covers the state of the decompressors, error messages and the test harness.
const FIXED_BYTES: usize = 256 << 10;

/// Keeps the other tests from allocating.
fn alone() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Limits the sum of all allocations of `read`, and therefore its peak.
#[track_caller]
fn within<T>(limit: usize, read: impl FnOnce() -> T) -> T {
    let region = Region::new(ALLOCATOR);
    let result = read();
    let allocated = region.change().bytes_allocated;
    assert!(
        allocated <= FIXED_BYTES + limit,
        "allocated {allocated} bytes, but the limit is {limit}"
    );
    result
}

fn compressed(encoding: &str, plain: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    match encoding {
        "gzip" => GzEncoder::new(plain, Compression::fast()).read_to_end(&mut bytes),
        _ => ZlibEncoder::new(plain, Compression::fast()).read_to_end(&mut bytes),
    }
    .unwrap();
    bytes
}

/// Reads everything that the inbox can read from an envelope, each with at most `limit` bytes.
fn read_everything(envelope: &Envelope, limit: usize) {
    let places = [
        Place::CloudEventId,
        Place::TypeProperty,
        Place::payload("/order/0/id"),
        Place::variant(""),
        Place::parts([Place::header("ce-id"), Place::payload("/id")]),
    ];
    for place in places {
        let tenant = within(limit, || envelope.tenant_in(&place)).ok();
        if let Ok(id) = within(limit, || envelope.identify(&[place], None, tenant.as_ref())) {
            assert_eq!(MessageId::from_stored(id.stored()), Ok(id));
        }
    }
    let id = MessageId::new("1").unwrap();
    _ = within(limit, || envelope.created_at(&Place::CloudEventTime, &id));
    _ = within(limit, || envelope.not_before(&Place::payload("/time")));
    _ = within(limit, || envelope.check_json());
    _ = within(limit, || envelope.body());
}

fn envelopes() -> impl Strategy<Value = Envelope> {
    let event = |data| {
        format!(
            r#"{{"id":"1","source":"/shop","type":"paid","time":"2024-02-29T23:59:60Z",{data}}}"#
        )
    };
    let bodies = select(vec![
        (
            "application/json",
            r#"{"order":[{"id":"\u00e9]\""},-1.5e3,null]}"#.to_owned(),
        ),
        (
            "application/x-www-form-urlencoded",
            "payload=%7B%22id%22:+1%7D".to_owned(),
        ),
        (CLOUD_EVENTS_JSON, event(r#""data":{"order":[{"id":7}]}"#)),
        (CLOUD_EVENTS_JSON, event(r#""data_base64":"eyJpZCI6MTJ9""#)),
        (
            CLOUD_EVENTS_JSON,
            event(r#""datacontentencoding":"base64","data":"e30=""#),
        ),
        (
            CLOUD_EVENTS_JSON,
            event(r#""datacontenttype":"text/plain","data":"a\n""#),
        ),
    ]);
    let body = bodies.prop_flat_map(|(media_type, body)| {
        (
            prop_oneof![Just(media_type.to_owned()), damaged_text(Just(media_type))],
            damaged(Just(body)),
        )
    });
    let names = select(&[
        "ce-id",
        "ce-source",
        "CE_id",
        "cloudEvents:type",
        "ce-time",
        CONTENT_ENCODING,
    ]);
    let values = select(&["a%C3%A9", r#""a\"b""#, "2024-01-01T00:00:00Z", "gzip:UTF-8"]);
    (body, vec((names, damaged(values)), 0..6)).prop_map(|((media_type, body), headers)| {
        let mut envelope = Envelope::new(body).content_type(media_type);
        envelope.headers = headers.into_iter().collect();
        envelope
    })
}

#[test]
fn any_cloud_event_or_document_is_read_or_rejected() {
    let _alone = alone();
    proptest!(|(envelope in envelopes())| read_everything(&envelope, 8 * envelope.payload.len()));
}

#[test]
fn any_id_and_tenant_are_rejected_or_can_be_stored_and_separated() {
    let _alone = alone();
    proptest!(|(text in damaged_text("[a\x1f]{1,4}|a{250}"), name in damaged_text("t|t{127}"))| {
        let Ok(id) = MessageId::new(&text) else { return Ok(()) };
        prop_assert_eq!((id.as_str(), id.tenant()), (&*text, None));
        if let Ok(Ok(id)) = Tenant::new(&name).map(|tenant| id.with_tenant(&tenant)) {
            prop_assert!(id.stored().encoded().len() <= MAX_ID_BYTES && !id.stored().encoded().contains('\0'));
            let read = MessageId::from_stored(id.stored())?;
            prop_assert_eq!((read.as_str(), read.tenant()), (&*text, Some(&*name)));
        }
    });
}

#[test]
fn any_time_is_rejected_or_fits_every_database() {
    let _alone = alone();
    let year_10000 = UNIX_EPOCH + Duration::from_secs(253_402_300_800);
    let times = prop_oneof![
        "(-009999|0000|1969|2024|9999)-(01-01|12-3[01])T23:59:(59|60)(\\.9{1,9})?(Z|[+-]2[35]:59|Z\\[UTC\\])?",
        "-?[0-9]{9,20}",
        "(order-)?0[0-9a-f]{7}-0000-7000-8000-[0-9a-f]{12}",
        "(01|7Z|ZZ)[0-9A-H]{24}",
    ];
    proptest!(|(text in damaged_text(times))| {
        let envelope = Envelope::default().header("time", text.clone());
        if let Ok(Some(due)) = within(0, || envelope.not_before(&Place::header("time"))) {
            prop_assert!((UNIX_EPOCH..year_10000).contains(&due));
        }
        let id = MessageId::new(&text).or_else(|_| MessageId::new("1"))?;
        for from in [&Place::TimeInId, &Place::header("time")] {
            if let Ok(created) = within(0, || envelope.created_at(from, &id)) {
                prop_assert!(UNIX_EPOCH < created && created <= SystemTime::now() + MAX_CREATED_AHEAD);
            }
        }
    });
}

#[test]
fn any_pointer_finds_the_same_value_as_serde_json() {
    let _alone = alone();
    let leaf = prop_oneof![
        ".{0,3}".prop_map(Value::from),
        any::<i64>().prop_map(Value::from)
    ];
    let documents = leaf.prop_recursive(2, 16, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            btree_map("[0/~]|~1", inner, 0..4).prop_map(Value::from_iter),
        ]
    });
    proptest!(|(document in documents, pointers in vec("(/(0|1|01|~0|~1|~01)){0,2}", 8))| {
        let envelope = Envelope::json(&document)?;
        for pointer in pointers {
            let expected = match document.pointer(&pointer) {
                Some(Value::String(text)) => Some(text.clone()),
                Some(Value::Number(number)) => Some(number.to_string()),
                Some(Value::Object(members)) if members.len() == 1 => members.keys().next().cloned(),
                _ => None,
            };
            prop_assert_eq!(envelope.text_in(&Place::Variant(pointer.into())).map(String::from), expected);
        }
    });
}

#[test]
fn any_compressed_payload_is_rejected_or_stays_within_the_limit() {
    let _alone = alone();
    let mut valid = Vec::new();
    for plain in [br#"{"id":1}"#.to_vec(), vec![b' '; 1 << 20]] {
        for encodings in ["gzip", "deflate", "deflate,gzip"] {
            let payload = encodings.split(',').fold(plain.clone(), |bytes, encoding| {
                compressed(encoding, &bytes)
            });
            valid.push((encodings, payload));
        }
    }
    let payloads = select(valid)
        .prop_flat_map(|(encodings, payload)| (Just(encodings), damaged(Just(payload))));
    proptest!(|((encodings, payload) in payloads, limit in 0..20_000_usize)| {
        let envelope = Envelope::new(payload).header(CONTENT_ENCODING, encodings);
        if let Ok(plain) = within(2 * limit, || envelope.inflated(limit)) {
            prop_assert!(plain.len() <= limit || *plain == envelope.payload);
        }
    });
}

#[test]
fn a_gigabyte_bomb_is_rejected_after_a_megabyte() {
    let _alone = alone();
    let bomb = compressed("gzip", &vec![0; 1 << 20]).repeat(1024);
    let envelope = Envelope::new(bomb).header(CONTENT_ENCODING, "gzip");
    // A `Vec` doubles its capacity.
    assert!(within(2 << 20, || envelope.body()).is_err_and(|error| error.is_too_large()));
}

#[test]
fn deep_and_wide_documents_are_read_without_building_them() {
    let _alone = alone();
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    let wide = String::from_iter((0..30_000).map(|name| format!(r#""{name:x}":0,"#)));
    for document in [
        format!(r#"{{"order":{deep}}}"#),
        format!(r#"{{{wide}"id":1}}"#),
    ] {
        let envelope = Envelope::new(document).content_type("application/json");
        read_everything(&envelope, envelope.payload.len());
    }
}

#[test]
fn a_long_list_of_encodings_is_read_without_building_it() {
    let _alone = alone();
    let envelope = Envelope::new("{}").header(CONTENT_ENCODING, ",".repeat(100_000));
    within(0, || envelope.body()).unwrap();
}
