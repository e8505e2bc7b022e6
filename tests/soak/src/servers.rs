//! Crashes, restarts and freezes servers.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::environment;
use inbox_guarantees::servers::OwnServer;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::broker::Broker;
use crate::counts::Counts;

/// How long a restarting server competes with new processes for the CPU. They can delay RabbitMQ by minutes.
const QUICK_RESTART: Duration = Duration::from_secs(3);

/// Locked while a restart takes longer than [`QUICK_RESTART`].
static SLOW_RESTART: Mutex<()> = Mutex::const_new(());

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Restart,
    Freeze,
}

/// Injects faults into `servers` in turn until `end`, starting with a crash of each.
///
/// The time before the first fault is within `peace`. It grows to five times that, so that a short run has faults and a
/// long one does not spend its time waiting for servers. All servers are running when this returns.
pub(crate) async fn strike(
    servers: &[&'static str],
    peace: Range<Duration>,
    mut rng: Rng,
    counts: &Counts,
    mut end: watch::Receiver<bool>,
) {
    for (turn, &name) in servers.iter().cycle().enumerate() {
        let server = Arc::new(OwnServer::lent(name, environment("INBOX_SOAK_SERVERS")));
        let fault = match rng.u32(..4) {
            // The emulator keeps its messages in memory.
            _ if name == Broker::Sqs.name() => Fault::Freeze,
            _ if turn < servers.len() => Fault::Crash,
            0 => Fault::Crash,
            1 => Fault::Restart,
            _ => Fault::Freeze,
        };
        let peace = peace.start + (peace.end - peace.start).mul_f64(rng.f64());
        tokio::select! {
            () = tokio::time::sleep(peace * (turn + 1).min(5) as u32) => {}
            _ = end.wait_for(|end| *end) => return,
        }
        run_blocking(&server, move |server| match fault {
            Fault::Crash => server.crash(),
            Fault::Restart => server.stop(),
            Fault::Freeze => server.pause(),
        })
        .await;
        tokio::time::sleep(Duration::from_millis(rng.u64(0..2_500))).await;
        let mut restart = pin!(run_blocking(&server, move |server| match fault {
            Fault::Crash | Fault::Restart => server.again(),
            Fault::Freeze => server.resume(),
        }));
        if timeout(QUICK_RESTART, &mut restart).await.is_err() {
            let _slow = SLOW_RESTART.lock().await;
            restart.await;
        }
        match fault {
            Fault::Crash | Fault::Restart => counts.now().restarts += 1,
            Fault::Freeze => counts.now().server_freezes += 1,
        }
    }
}

/// Waits for any server that is slow to restart.
pub(crate) async fn yield_to_restart() {
    drop(SLOW_RESTART.lock().await);
}

/// Runs `command` on a blocking thread.
pub(crate) async fn run_blocking(
    server: &Arc<OwnServer>,
    command: impl FnOnce(&OwnServer) + Send + 'static,
) {
    let server = Arc::clone(server);
    let done = tokio::task::spawn_blocking(move || command(&server)).await;
    done.expect("a command for a server failed");
}
