//! Counts the CPU instructions per message with callgrind, and checks them against the limits in `bounds.txt`.
//!
//! Run it with `tests/run --all --test instructions`. The `--renew` argument rewrites the limits.
//!
//! Each case runs in two processes with different numbers of messages. The difference between the two counts excludes
//! startup and shutdown. Machine load has little effect on instruction counts, so the limits can be tight. They do
//! depend on the compiler and dependency versions, so an upgrade may require new limits.
//!
//! The program is built without optimization, like the tests. That is enough to show regressions, and a separate
//! optimized build would take longer than the measurement.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any failure must end the run.

mod cases;
mod count;

use std::fmt::Write as _;
use std::process::ExitCode;

use cases::Case;

/// The margin above the measured count, in percent.
const MARGIN: u64 = 10;

/// A limit is stale if the count is this many percent below it.
const STALE: u64 = 30;

const BOUNDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bounds.txt");

const HEAD: &str = "\
# The maximum instructions per message: the measured count plus 10%. To update this file, run
#     INBOX_BLESS=1 tests/run --all --test instructions
# A commit that raises a limit must explain why in its message.
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [] => compare(),
        ["--renew"] => renew(),
        // The command that callgrind runs.
        ["run", case, messages, folder] => {
            let case = Case::named(case).expect("a case");
            case.run(messages.parse().expect("a number"), folder.as_ref());
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("error: unknown arguments\n  help: pass no arguments, or --renew");
            ExitCode::from(2)
        }
    }
}

fn compare() -> ExitCode {
    let bounds = std::fs::read_to_string(BOUNDS).unwrap_or_default();
    let mut is_within = true;
    for case in Case::ALL {
        let measured = count::for_each_message(case);
        let line = bounds.lines().find_map(|line| {
            let (name, bound) = line.split_once(' ')?;
            (name == case.name()).then(|| bound.trim().parse::<u64>().ok())?
        });
        let judgement = match line {
            None => Err("no limit in bounds.txt".to_owned()),
            Some(bound) if measured > bound => Err(format!("above the limit of {bound}")),
            Some(bound) if measured * 100 < bound * (100 - STALE) => Err(format!(
                "far below the limit of {bound}, which is too high to catch regressions"
            )),
            Some(bound) => Ok(format!("within the limit of {bound}")),
        };
        is_within &= judgement.is_ok();
        let judgement = judgement.unwrap_or_else(|error| format!("ERROR: {error}"));
        println!(
            "{:24} {measured:>9} instructions per message, {judgement}",
            case.name()
        );
    }
    if is_within {
        return ExitCode::SUCCESS;
    }
    eprintln!(
        "error: the instruction counts do not match their limits\n  help: find the cause with callgrind_annotate; to \
         accept the change, run INBOX_BLESS=1 tests/run --all --test instructions"
    );
    ExitCode::FAILURE
}

fn renew() -> ExitCode {
    let mut text = HEAD.to_owned();
    for case in Case::ALL {
        let measured = count::for_each_message(case);
        println!("{:24} {measured:>9} instructions per message", case.name());
        let _ = writeln!(text, "{} {}", case.name(), measured * (100 + MARGIN) / 100);
    }
    std::fs::write(BOUNDS, text).expect("failed to write bounds.txt");
    ExitCode::SUCCESS
}
