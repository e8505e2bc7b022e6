//! A service with a quota. A call is one UDP datagram on loopback, so that the service takes little CPU time.

use std::collections::{HashMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use inbox_runtime::HandlerError;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Result;
use crate::framework::until;
use crate::results::in_time;

pub(super) const LIMIT: &str = "provider";

const RETRY_AFTER: Duration = Duration::from_secs(3);

const ALLOWED: u8 = 0;
const REFUSED: u8 = 1;
const MUST_WAIT: u8 = 2;

/// How many calls each key may make in a period.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Quota {
    pub(super) calls: u32,
    pub(super) seconds: u32,
    /// Zero for a limit without keys.
    pub(super) keys: u32,
}

impl Quota {
    pub(super) fn period(self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }

    pub(super) fn per_second(self) -> f64 {
        f64::from(self.calls * self.keys.max(1)) / f64::from(self.seconds)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) allowed: u32,
    pub(super) refused: u32,
    /// The calls that were told to wait.
    throttled: u32,
}

#[derive(Default)]
struct State {
    counts: Counts,
    /// The times of the allowed calls in the last period, by key.
    windows: HashMap<u32, VecDeque<Instant>>,
    asks_for_wait: bool,
}

pub(super) struct Provider {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    _task: JoinSet<std::io::Result<()>>,
}

impl Provider {
    pub(super) async fn start(quota: Quota) -> Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, state) = (socket.local_addr()?, Arc::<Mutex<State>>::default());
        let (mut task, shared) = (JoinSet::new(), Arc::clone(&state));
        task.spawn(async move {
            loop {
                let mut key = [0; 4];
                let (_, caller) = socket.recv_from(&mut key).await?;
                let response =
                    lock(&shared).respond(quota, u32::from_be_bytes(key), Instant::now());
                socket.send_to(&[response], caller).await?;
            }
        });
        Ok(Self {
            address,
            state,
            _task: task,
        })
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn counts(&self) -> Counts {
        lock(&self.state).counts
    }

    /// Tells the next call to wait, and returns the number of further calls before that wait has ended.
    pub(super) async fn ask_for_a_wait(&self) -> Result<u32> {
        lock(&self.state).asks_for_wait = true;
        let is_told = async {
            until(|| self.counts().throttled > 0).await;
            Ok(())
        };
        in_time(RETRY_AFTER, is_told).await?;
        // `until` notices the first call a moment late.
        sleep(RETRY_AFTER - Duration::from_millis(20)).await;
        Ok(self.counts().throttled - 1)
    }
}

impl State {
    fn respond(&mut self, quota: Quota, key: u32, now: Instant) -> u8 {
        let window = self.windows.entry(key).or_default();
        while window
            .pop_front_if(|at| now - *at >= quota.period())
            .is_some()
        {}
        let (count, response) = if self.asks_for_wait {
            (&mut self.counts.throttled, MUST_WAIT)
        } else if window.len() >= quota.calls as usize {
            (&mut self.counts.refused, REFUSED)
        } else {
            window.push_back(now);
            (&mut self.counts.allowed, ALLOWED)
        };
        *count += 1;
        response
    }
}

/// Calls the provider at `address`.
pub(super) async fn call(address: SocketAddr, key: u32) -> std::result::Result<(), HandlerError> {
    let (socket, mut response) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?, [0]);
    socket.send_to(&key.to_be_bytes(), address).await?;
    socket.recv(&mut response).await?;
    match response {
        [ALLOWED] => Ok(()),
        [MUST_WAIT] => Err(HandlerError::throttled(LIMIT, RETRY_AFTER)),
        _ => Err("the call was over the quota".into()),
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_refused_if_the_last_second_has_used_the_quota() {
        let (mut state, start) = (State::default(), Instant::now());
        let responses = [0, 900, 999, 1_000, 1_899].map(|at| {
            state.respond(
                Quota {
                    calls: 2,
                    seconds: 1,
                    keys: 0,
                },
                0,
                start + Duration::from_millis(at),
            )
        });
        assert_eq!(responses, [ALLOWED, ALLOWED, REFUSED, ALLOWED, REFUSED]);
    }
}
