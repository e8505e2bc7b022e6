//! Measures publishing from a transaction to a RabbitMQ quorum queue.

pub(crate) mod backlog;
pub(crate) mod handlers;
pub(crate) mod idle;

pub(crate) const ABOUT: &str = "\
Every variant uses the same publisher to send to a RabbitMQ quorum queue, which must hold each message exactly
once afterward. Latency is added in front of both the database and the broker. Server time is the database's.

- **Handlers that publish:** each handler books an order and publishes one message, keyed by account. The run
  ends at the last confirm. The framework uses its defaults. The hand-written version adds an insert to the
  loop, and a task that takes 100 rows with `SKIP LOCKED`, publishes them and marks them as sent. That task
  sleeps for 50 ms if it finds fewer rows, and it does not preserve order.
- **A backlog:** the messages are already in the outbox, and the run ends at the last confirm.
- **When idle:** single messages, 20 ms apart, are timed until their confirm. The clock starts when COMMIT
  returns, or for the bare publisher, when it is called.";
