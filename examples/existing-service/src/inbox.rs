//! Connects the queue of orders to the repository.

use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::extract::{Protobuf, Tenant};
use inbox_runtime::handler::ErrorAction;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::{HandlerError, Inbox, InboxBuilder, Place, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

use crate::Config;
use crate::proto::OrderPlaced;
use crate::repository::{self, Error};

#[inbox_handler(consumer = "billing")]
async fn charge(order: Protobuf<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), Error> {
    repository::charge(&mut *tx.as_sqlx().await?, &order.0.account, order.0.cents).await
}

async fn with_tenant(
    mut call: HandlerCall<'_, Postgres>,
) -> Result<Handled<'_, Postgres>, HandlerError> {
    let tenant = call.extract::<Tenant>()?;
    repository::set_tenant(call.tx(), tenant.as_str()).await?;
    call.run().await
}

pub(crate) fn configure(pool: PgPool, config: Config) -> InboxBuilder<Postgres> {
    Inbox::builder(pool)
        .source("orders", RabbitMq::new(config.amqp_url).queue(config.queue))
        .register(charge::handler())
        .tenant(Place::header("x-tenant"))
        .middleware(with_tenant)
        .classify(|error: &Error| match error {
            Error::UnknownAccount => ErrorAction::Reject,
            Error::Database(_) => ErrorAction::Retry,
        })
        .settings(config.inbox)
}
