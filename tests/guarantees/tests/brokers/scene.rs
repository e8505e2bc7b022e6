//! What the handlers of the NATS and RabbitMQ tests share with their test.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use inbox_guarantees::recorded::{Record, Recorded};
use inbox_runtime::{InboxBuilder, InboxDatabase, Source};
use tokio::sync::Semaphore;

/// What the handler saw and how it is to behave, by the message's id.
#[derive(Clone)]
pub(super) struct Scene(Arc<SceneState>);

struct SceneState {
    entries: Mutex<HashMap<String, Vec<Instant>>>,
    /// `slow-..` messages pass one at a time, as often as the test says.
    permits: Semaphore,
}

impl Scene {
    pub(super) fn new() -> Self {
        Self(Arc::new(SceneState {
            entries: Mutex::default(),
            permits: Semaphore::new(0),
        }))
    }

    pub(super) fn enter(&self, id: &str) {
        let mut entries = self.0.entries.lock().unwrap();
        let entries = entries.entry(id.to_owned()).or_default();
        entries.push(Instant::now());
    }

    pub(super) fn entries(&self, id: &str) -> Vec<Instant> {
        let entries = self.0.entries.lock().unwrap();
        entries.get(id).cloned().unwrap_or_default()
    }

    pub(super) async fn wait(&self) {
        self.0.permits.acquire().await.unwrap().forget();
    }

    /// Lets `n` slow messages pass.
    pub(super) fn pass(&self, n: usize) {
        self.0.permits.add_permits(n);
    }
}

pub(super) fn recorded<Db: InboxDatabase>(
    builder: InboxBuilder<Db>,
    scene: &Scene,
    source: impl Source,
) -> (InboxBuilder<Db>, Record) {
    let (source, record) = Recorded::new(source);
    let builder = builder.source("orders", source).state(scene.clone());
    (builder, record)
}
