//! Starts the `delay_proxy` program.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use crate::Result;

/// A typical round trip within one availability zone.
///
/// This is a setting, and not a result: the proxy's own overhead makes the real round trip longer.
const SAME_ZONE: Duration = Duration::from_micros(500);

/// A running proxy. It exits when this value is dropped or this process exits.
#[derive(Debug)]
pub(crate) struct DelayProxy {
    port: u16,
    _process: Child,
    /// Closing this stops the proxy.
    _lifeline: Option<ChildStdin>,
}

impl DelayProxy {
    pub(crate) async fn to_database(host: &str, port: u16) -> Result<Self> {
        Self::start(&format!("{host}:{port}"), SAME_ZONE, &[]).await
    }

    /// Starts a proxy to the broker at this URL or address. Also returns the one that leads through the proxy.
    pub(crate) async fn to_broker(
        url: &str,
        round_trip: Duration,
        flags: &[&str],
    ) -> Result<(Self, String)> {
        let target = url
            .split(['/', '@'])
            .find(|part| part.starts_with("127.0.0.1:"));
        let target = target.ok_or("the broker is not on loopback")?;
        let proxy = Self::start(target, round_trip, flags).await?;
        let url = url.replace(target, &format!("127.0.0.1:{}", proxy.port));
        Ok((proxy, url))
    }

    async fn start(target: &str, round_trip: Duration, flags: &[&str]) -> Result<Self> {
        let program = std::env::current_exe()?.with_file_name("delay_proxy");
        let mut process = Command::new(&program)
            .args([target, &(round_trip / 2).as_micros().to_string()])
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{}: {error}", program.display()))?;
        let output = process.stdout.take().ok_or("the proxy has no output")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).await?;
        Ok(Self {
            port: line.trim().parse().map_err(|_| "the proxy did not start")?,
            _lifeline: process.stdin.take(),
            _process: process,
        })
    }

    pub(crate) const fn port(&self) -> u16 {
        self.port
    }
}
