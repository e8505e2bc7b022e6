//! Sends requests to a router, without a network.

use std::num::NonZeroUsize;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_core::Envelope;
use inbox_core::adapter::{Assignment, Delivery, Disposition, Source as _};
use tokio::task::JoinHandle;
use tower_service::Service as _;

use crate::brokers::webhooks::source::Webhook;

pub(super) fn post(headers: &[(&str, &str)], body: impl Into<Body>) -> Request {
    let mut request = Request::post("/hook");
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    request.body(body.into()).unwrap()
}

pub(super) fn send(router: &Router, request: Request) -> JoinHandle<Response> {
    let response = router.clone().call(request);
    tokio::spawn(async { response.await.unwrap() })
}

pub(super) async fn status(sent: JoinHandle<Response>) -> u16 {
    sent.await.unwrap().status().as_u16()
}

/// Opens the source with a prefetch of one.
pub(super) async fn open(hook: &Webhook) -> Assignment {
    hook.open(NonZeroUsize::MIN).await.unwrap()
}

pub(super) async fn next(assignment: &mut Assignment) -> Delivery {
    let next = tokio::time::timeout(
        std::time::Duration::from_mins(1),
        assignment.deliveries.next(),
    );
    next.await.expect("nothing is delivered").unwrap().unwrap()
}

pub(super) async fn ack(assignment: &Assignment, delivery: Delivery) {
    let answers = assignment
        .settle
        .settle(vec![(delivery.token, Disposition::Ack)])
        .await;
    assert!(matches!(answers[..], [Ok(())]), "{answers:?}");
}

/// Returns the delivered envelope, or the status code if the request is rejected.
pub(super) async fn receive(hook: &Webhook, request: Request) -> Result<Envelope, u16> {
    receive_through(&hook.router(), hook, request).await
}

pub(super) async fn receive_through(
    router: &Router,
    hook: &Webhook,
    request: Request,
) -> Result<Envelope, u16> {
    let mut assignment = open(hook).await;
    tokio::select! {
        delivery = next(&mut assignment) => Ok(delivery.envelope),
        status = status(send(router, request)) => Err(status),
    }
}

pub(super) fn mac(key: &str, signed: impl AsRef<[u8]>) -> Vec<u8> {
    let mac = Hmac::<sha2::Sha256>::new_from_slice(key.as_bytes()).unwrap();
    mac.chain_update(signed).finalize().into_bytes().to_vec()
}
