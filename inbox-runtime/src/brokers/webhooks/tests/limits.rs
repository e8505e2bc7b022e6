//! Tests the size, time and memory limits.

use std::io;
use std::time::Duration;

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::support::{ack, next, open, post, receive, receive_through, send, status};
use crate::brokers::webhooks::source::Webhook;

const MIB: usize = 1 << 20;

fn chunk(bytes: usize) -> io::Result<Vec<u8>> {
    Ok(vec![0; bytes])
}

fn stalling_after(bytes: usize) -> Body {
    Body::from_stream(stream::iter([chunk(bytes)]).chain(stream::pending()))
}

#[tokio::test(start_paused = true)]
async fn a_body_must_arrive_completely_within_its_limits() {
    let hook = Webhook::unverified("/hook");
    let endless = stream::repeat_with(|| chunk(1000));
    let broken = stream::iter([chunk(1), Err(io::Error::other("cut"))]);
    for (body, refusal) in [
        (Body::from(vec![0; MIB]), None),
        (Body::from(vec![0; MIB + 1]), Some(413)),
        (Body::from_stream(endless), Some(413)),
        (Body::from_stream(broken), Some(400)),
        (stalling_after(1), Some(408)),
    ] {
        assert_eq!(receive(&hook, post(&[], body)).await.err(), refusal);
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_that_stall_hold_bounded_memory_and_let_small_ones_pass() {
    let hook = Webhook::unverified("/hook").max_buffered(MIB);
    let router = hook.router();
    let refusal = async |bytes| {
        receive_through(&router, &hook, post(&[], vec![0; bytes]))
            .await
            .err()
    };
    let stalled = send(&router, post(&[], stalling_after(MIB)));
    assert_eq!(refusal(MIB / 2).await, Some(503));
    assert_eq!(refusal(60_000).await, None);
    assert_eq!(status(stalled).await, 408);
    assert_eq!(refusal(MIB).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_waiting_requests_is_limited() {
    let hook = Webhook::unverified("/hook").max_buffered(MIB);
    let (router, mut assignment) = (hook.router(), open(&hook).await);
    for (bytes, fit) in [(0, 64), (MIB / 4, 4)] {
        let sent = Vec::from_iter((0..70).map(|_| send(&router, post(&[], vec![0; bytes]))));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(sent.iter().filter(|one| !one.is_finished()).count(), fit);
        for one in sent {
            assert_eq!(status(one).await, 503);
        }
        // Nobody waits for their responses now, but they keep their room until they are settled.
        let one_more = send(&router, post(&[], ""));
        sleep(Duration::from_secs(1)).await;
        assert!(one_more.is_finished());
        for _ in 0..fit {
            let delivery = next(&mut assignment).await;
            ack(&assignment, delivery).await;
        }
    }
}
