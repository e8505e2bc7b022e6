//! A webhook with a signed id keeps its identity, whoever sends it again.

use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_guarantees::http::Client;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, order};
use inbox_runtime::brokers::webhooks::{StandardWebhooks, Webhook};
use inbox_runtime::{
    InboxBuilder, MessageId, Place, ProcessRequest, SourceConfig, Tx, inbox_handler,
};
use sha2::Sha256;
use sqlx::Postgres;
use tokio::net::TcpListener;

const SECRET: &str = "hush-hush";
const BODY: &str = r#"{"account":"acc-1","amount":100}"#;

#[inbox_handler(consumer = "billing")]
async fn book(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await
}

#[inbox_handler(
    consumer = "billing",
    id = "header:x-note",
    created_at = "header:x-note"
)]
async fn by_header(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    book(order, tx, id).await
}

#[inbox_handler(consumer = "billing", created_at = "cloudevents")]
async fn by_event_time(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    book(order, tx, id).await
}

struct Bank {
    sandbox: Sandbox<Postgres>,
    source: SourceConfig,
    url: String,
}

impl Bank {
    async fn new() -> Self {
        let scheme = StandardWebhooks::new(BASE64_STANDARD.encode(SECRET));
        let hook = Webhook::new("/bank", scheme).keep_header("x-note");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/bank", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, hook.router()).into_future());
        Self {
            sandbox: Postgres::fresh(8).await,
            source: SourceConfig::new(hook).redelivery_window(Duration::from_hours(1)),
            url,
        }
    }

    fn inbox(
        &self,
        configure: impl FnOnce(SourceConfig) -> SourceConfig,
    ) -> InboxBuilder<Postgres> {
        self.sandbox
            .builder()
            .source("bank", configure(self.source.clone()))
    }

    /// Sends the event `evt_1` with a valid signature.
    async fn post(&self, unsigned: &[(&str, &str)]) -> u16 {
        let time = now();
        let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
        let mac = mac.chain_update(format!("evt_1.{time}.{BODY}")).finalize();
        let signature = format!("v1,{}", BASE64_STANDARD.encode(mac.into_bytes()));
        let signed = [
            ("webhook-id", "evt_1"),
            ("webhook-timestamp", &time),
            ("webhook-signature", &signature),
        ];
        let headers = [&signed, unsigned].concat();
        Client::default()
            .post(&self.url, &headers, BODY.to_owned())
            .await
            .status
    }
}

fn now() -> String {
    UNIX_EPOCH.elapsed().unwrap().as_secs().to_string()
}

async fn start(builder: InboxBuilder<Postgres>) -> Running {
    let running = builder.start().await;
    running.until_ready().await;
    running
}

#[tokio::test]
async fn an_identity_in_an_unsigned_header_is_rejected_even_with_a_transform() {
    let bank = Bank::new().await;
    let builder = bank.inbox(|source| {
        source
            .id(Place::IdProperty)
            .tenant(Place::header("x-note"))
            .transform(|envelope| async { Ok(envelope) })
    });
    let refused = builder
        .register(by_header::handler())
        .build()
        .await
        .unwrap_err()
        .to_string();
    for value in ["id", "tenant", "creation time"] {
        let problem = format!("the {value} cannot be in `header:x-note`");
        assert!(refused.contains(&problem), "{refused}");
    }
}

#[tokio::test]
async fn a_captured_request_is_booked_once_whatever_its_transform_reads() {
    let bank = Bank::new().await;
    let builder = bank.inbox(|source| {
        let source = source.id(Place::IdProperty).tenant(Place::header("tenant"));
        source.transform(|envelope| async {
            let tenant = envelope
                .headers
                .get_str("x-note")
                .unwrap_or("acme")
                .to_owned();
            Ok(envelope.header("tenant", tenant))
        })
    });
    let _running = start(builder.register(book::handler())).await;
    for unsigned in [&[][..], &[("x-note", "other")], &[("tenant", "other")]] {
        assert_eq!(bank.post(unsigned).await, 200);
    }
    assert_eq!(bank.sandbox.ledger_total().await, 1);
}

#[tokio::test]
async fn a_second_value_for_the_signed_id_does_not_make_way_for_an_unsigned_one() {
    let bank = Bank::new().await;
    let builder = bank.inbox(|source| source.id(Place::IdProperty));
    let _running = start(builder.register(book::handler())).await;
    assert_eq!(bank.post(&[]).await, 200);
    let status = bank
        .post(&[("webhook-id", "other"), ("svix-id", "forged")])
        .await;
    assert_eq!((bank.sandbox.ledger_total().await, status), (1, 400));
}

#[tokio::test]
async fn an_unsigned_event_time_is_no_creation_time() {
    let bank = Bank::new().await;
    let _running = start(
        bank.inbox(|source| source)
            .register(by_event_time::handler()),
    )
    .await;
    bank.post(&[("ce-time", &now())]).await;
    assert_eq!(bank.sandbox.ledger_total().await, 0);
}

#[tokio::test]
async fn a_backfill_is_told_the_scope_that_keeps_the_ids() {
    let bank = Bank::new().await;
    let service = || bank.inbox(|source| source).register(book::handler());
    let running = start(service()).await;
    assert_eq!(bank.post(&[]).await, 200);
    running.stop().await;

    let with = |backfill| {
        service()
            .source("backfill", backfill)
            .shared_id_space(["bank", "backfill"])
    };
    let script = bank.sandbox.builder().register(book::handler());
    for unscoped in [with(SourceConfig::without_broker()), script] {
        let refused = unscoped.build().await.unwrap_err().to_string();
        assert!(refused.contains(r#"`.id_scope("bank")`"#), "{refused}");
    }
    let inbox = with(SourceConfig::without_broker().id_scope("bank"))
        .build()
        .await
        .unwrap();
    for id in ["evt_1", "evt_2"] {
        let _ = inbox
            .process(ProcessRequest::new(order(id)).source("backfill"))
            .await
            .unwrap();
    }
    bank.sandbox
        .assert_stored_exactly(["bank/evt_1", "bank/evt_2"].map(String::from))
        .await;
}
