//! Crashes, restarts and freezes servers.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::servers::OwnServer;
use tokio::sync::watch;

use crate::counts::Counts;

/// A server, and the range of time between its faults.
#[derive(Debug, Clone)]
pub(crate) struct Victim {
    pub(crate) server: Arc<OwnServer>,
    pub(crate) peace: Range<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Restart,
    Freeze,
}

/// Injects faults into a server until `end`, starting with a crash. The server is running when this returns.
pub(crate) async fn strike(
    victim: Victim,
    mut rng: Rng,
    counts: Arc<Counts>,
    mut end: watch::Receiver<bool>,
) {
    let mut fault = Fault::Crash;
    loop {
        let Range {
            start,
            end: longest,
        } = victim.peace;
        let peace = start + (longest - start).mul_f64(rng.f64());
        tokio::select! {
            () = tokio::time::sleep(peace) => {}
            _ = end.wait_for(|end| *end) => return,
        }
        run_blocking(&victim.server, move |server| match fault {
            Fault::Crash => server.crash(),
            Fault::Restart => server.stop(),
            Fault::Freeze => server.pause(),
        })
        .await;
        tokio::time::sleep(Duration::from_millis(rng.u64(0..2_500))).await;
        run_blocking(&victim.server, move |server| match fault {
            Fault::Crash | Fault::Restart => server.again(),
            Fault::Freeze => server.resume(),
        })
        .await;
        match fault {
            Fault::Crash | Fault::Restart => counts.now().restarts += 1,
            Fault::Freeze => counts.now().server_freezes += 1,
        }
        fault = match rng.u32(..4) {
            0 => Fault::Crash,
            1 => Fault::Restart,
            _ => Fault::Freeze,
        };
    }
}

/// Runs `command` on a blocking thread.
async fn run_blocking(server: &Arc<OwnServer>, command: impl FnOnce(&OwnServer) + Send + 'static) {
    let server = Arc::clone(server);
    let done = tokio::task::spawn_blocking(move || command(&server)).await;
    done.expect("a command for a server failed");
}
