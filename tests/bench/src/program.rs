//! Measures turns that another program takes.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::Result;
use crate::options::variable;
use crate::stopwatch::{Pid, Stopwatch, Taken, family_time};

/// A running program, which prints a line before each turn and another after it.
pub(crate) struct Program {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Program {
    /// Starts the program that an environment variable names, and returns it with its input.
    pub(crate) fn start(name: &str, arguments: &[&str]) -> Result<(Self, ChildStdin)> {
        let program = variable(name)?;
        let mut process = Command::new(&program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{program}: {error}"))?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (input, output) = pipes.ok_or("the program has no pipes")?;
        let lines = BufReader::new(output).lines();
        Ok((Self { process, lines }, input))
    }

    pub(crate) async fn turn(&mut self, server: Pid, messages: usize) -> Result<Taken> {
        let (lines, id) = (&mut self.lines, self.process.id());
        let client = Pid(id.ok_or("the program has exited")?);
        lines.next_line().await?.ok_or("the turn did not start")?;
        let stopwatch = Stopwatch::start(Some(server))?;
        let before = family_time(client)?;
        lines.next_line().await?.ok_or("the turn did not finish")?;
        let taken = stopwatch.stop(messages)?;
        Ok(Taken {
            client: family_time(client)?.saturating_sub(before),
            allocations: None,
            ..taken
        })
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }
}
