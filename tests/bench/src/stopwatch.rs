//! Measures elapsed time, the CPU time of this process and of the server, and allocations.

use std::fs;
use std::time::{Duration, Instant};

use alloc_tracker::{Allocator, ProcessSpan, Session};
use rustix::time::{ClockId, clock_gettime};

use crate::Result;

#[global_allocator]
static ALLOCATOR: Allocator<std::alloc::System> = Allocator::system();

/// The unit of the times in `/proc` on all common architectures.
const TICK: Duration = Duration::from_millis(10);

/// A process id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pid(pub(crate) u32);

/// The measurements of one run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Taken {
    pub(crate) messages: usize,
    pub(crate) elapsed: Duration,
    pub(crate) client: Duration,
    /// Absent if there is no server.
    pub(crate) server: Option<Duration>,
    /// Absent if the client is another program.
    pub(crate) allocations: Option<u64>,
}

impl Taken {
    pub(crate) fn per_second(&self) -> f64 {
        self.messages as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the server's CPU time per message, in seconds.
    pub(crate) fn server_cost(&self) -> Option<f64> {
        Some(self.server?.as_secs_f64() / self.messages as f64)
    }

    /// Returns how many messages can be processed in `seconds`.
    pub(crate) fn messages_in(&self, seconds: f64) -> usize {
        ((self.per_second() * seconds) as usize).max(100)
    }
}

#[derive(Debug)]
pub(crate) struct Stopwatch {
    server: Option<Pid>,
    started: Instant,
    client: Duration,
    server_before: Option<Duration>,
    allocations: Session,
    span: ProcessSpan,
}

impl Stopwatch {
    pub(crate) fn start(server: Option<Pid>) -> Result<Self> {
        let server_before = server.map(family_time).transpose()?;
        let allocations = Session::new().no_stdout().no_file();
        let span = allocations.operation("run").measure_process();
        Ok(Self {
            server,
            server_before,
            allocations,
            span: span.iterations(1),
            client: own_time(),
            started: Instant::now(),
        })
    }

    pub(crate) fn stop(self, messages: usize) -> Result<Taken> {
        let elapsed = self.started.elapsed();
        let client = own_time().saturating_sub(self.client);
        drop(self.span);
        let report = self.allocations.to_report();
        let allocations = report
            .operations()
            .map(|(_, run)| run.total_allocations_count())
            .sum();
        let server = match (self.server, self.server_before) {
            (Some(server), Some(before)) => Some(family_time(server)?.saturating_sub(before)),
            _ => None,
        };
        Ok(Taken {
            messages,
            elapsed,
            client,
            server,
            allocations: Some(allocations),
        })
    }
}

/// The fields of `/proc/PID/stat` after the process name, which may contain spaces.
struct Stat {
    parent: Pid,
    own: u32,
    /// The CPU time of children that have exited.
    ended: u32,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
        // Numbered from 3 in proc(5): parent 4, utime 14, stime 15, cutime 16, cstime 17.
        let number = |field: usize| fields.get(field - 3)?.parse::<u32>().ok();
        Some(Self {
            parent: Pid(number(4)?),
            own: number(14)? + number(15)?,
            ended: number(16)? + number(17)?,
        })
    }
}

/// Has nanosecond precision, unlike `/proc`.
fn own_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(
        time.tv_sec.try_into().unwrap_or_default(),
        time.tv_nsec.try_into().unwrap_or_default(),
    )
}

/// Reads an amount of memory from a file in `/proc`.
pub(crate) fn bytes_in(file: &str, field: &str) -> Result<f64> {
    let text = std::fs::read_to_string(file)?;
    let value = text.lines().find_map(|line| line.strip_prefix(field));
    let value = value.ok_or_else(|| format!("{file} has no `{field}`"))?;
    Ok(value.trim_end_matches("kB").trim().parse::<f64>()? * 1024.0)
}

/// Returns the CPU time of a process and its children. PostgreSQL has one child per connection.
pub(crate) fn family_time(head: Pid) -> Result<Duration> {
    let mut time = Duration::ZERO;
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        // It may have ended since the listing.
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        match Stat::parse(&stat) {
            Some(stat) if Pid(pid) == head => time += TICK * (stat.own + stat.ended),
            Some(stat) if stat.parent == head => {
                time += thread_time(pid).unwrap_or(TICK * stat.own)
            }
            _ => {}
        }
    }
    Ok(time)
}

/// Returns the CPU time of a process's main thread. Ticks are too coarse for a connection that uses only a few.
pub(crate) fn thread_time(pid: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    let nanoseconds = text.split(' ').next()?.parse().ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_and_processor_time_of_all_threads_are_counted() {
        let stopwatch = Stopwatch::start(None).unwrap();
        std::thread::spawn(|| {
            for number in 0..1_000_u64 {
                std::hint::black_box(Box::new(number));
            }
        })
        .join()
        .unwrap();
        let taken = stopwatch.stop(1).unwrap();
        assert!(taken.allocations >= Some(1_000), "{taken:?}");
        assert!(taken.client > Duration::ZERO, "{taken:?}");
    }
}
