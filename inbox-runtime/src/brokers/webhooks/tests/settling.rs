//! Tests the responses, and what happens when the peer or the inbox disconnects.

use std::time::Duration;

use axum::body::to_bytes;
use inbox_core::adapter::Disposition;
use tokio::time::sleep;

use super::support::{ack, next, open, post, send, status};
use crate::brokers::webhooks::source::Webhook;

const MOMENT: Duration = Duration::from_millis(100);

#[tokio::test]
async fn each_disposition_maps_to_a_response() {
    let hook = Webhook::unverified("/hook");
    let back = Disposition::Nack { delay: None };
    let later = Disposition::Nack {
        delay: Some(MOMENT * 21),
    };
    for (disposition, status, retry_after) in [
        (Disposition::Ack, 200, None),
        (back, 503, Some("1")),
        (later, 503, Some("3")),
    ] {
        let mut assignment = open(&hook).await;
        let sent = send(&hook.router(), post(&[], ""));
        let token = next(&mut assignment).await.token;
        assignment.settle.settle(vec![(token, disposition)]).await;

        let (head, body) = sent.await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        let header = |name| head.headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(
            (head.status.as_u16(), header("retry-after")),
            (status, retry_after)
        );
        if status >= 400 {
            assert_eq!(header("content-type"), Some("application/problem+json"));
            let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(problem["status"], status);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_source_that_is_opening_but_not_for_one_that_is_closed() {
    let hook = Webhook::unverified("/hook").deadline(Duration::MAX);
    let request = || send(&hook.router(), post(&[], ""));
    let soon = async |sent| tokio::time::timeout(MOMENT * 20, status(sent)).await;
    assert_eq!(soon(request()).await, Ok(503));

    let (early, unsettled, queued) = (request(), request(), request());
    sleep(MOMENT).await;
    let mut assignment = open(&hook).await;
    sleep(MOMENT * 100).await;
    let delivery = next(&mut assignment).await;
    ack(&assignment, delivery).await;
    assert_eq!(soon(early).await, Ok(200));

    next(&mut assignment).await;
    assignment.deliveries.stop().await;
    assert_eq!(soon(queued).await, Ok(503));
    assert!(!unsettled.is_finished());
    drop(assignment);
    assert_eq!(soon(unsettled).await, Ok(503));
}

#[tokio::test(start_paused = true)]
async fn a_request_is_delivered_after_its_deadline_and_after_its_sender_has_hung_up() {
    let hook = Webhook::unverified("/hook");
    let mut assignment = open(&hook).await;
    let [late, queued] = ["late", "queued"].map(|body| send(&hook.router(), post(&[], body)));
    let mut delivery = next(&mut assignment).await;
    assert_eq!((status(late).await, status(queued).await), (503, 503));
    let leaving = send(&hook.router(), post(&[], "leaving"));
    sleep(MOMENT).await;
    leaving.abort();
    leaving.await.unwrap_err();

    for body in ["queued", "leaving"] {
        assert!(!assignment.settle.is_revoked(&delivery.token));
        ack(&assignment, delivery).await;
        delivery = next(&mut assignment).await;
        assert_eq!(delivery.envelope.payload, body);
    }
}
