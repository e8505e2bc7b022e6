//! From a transaction to a quorum queue of RabbitMQ.

pub(crate) mod backlog;
pub(crate) mod handlers;
pub(crate) mod idle;

pub(crate) const ABOUT: &str = "\
To a quorum queue of RabbitMQ; every variant has the same publisher, and afterwards the queue must hold each message once. \
The delay is in front of the database and of the broker. The server's time is that of the database.

Handlers: each books an order and publishes one message, keyed by its account, until the last confirm. By hand: the loop \
with one more insert, and a task that takes 100 rows with SKIP LOCKED, publishes and marks them, and sleeps 50 ms when it \
found fewer. That keeps no order. The framework has its defaults.

Backlog: messages that wait in the outbox, until the last confirm. Idle: one message at a time, 20 ms apart, until its \
confirm; from the call for the bare publisher, and else from the answer to COMMIT.";
