//! Counts the CPU instructions per message with callgrind. Run it with `tests/bench/run --instructions`.
//!
//! Each case runs in two processes with different numbers of messages. The difference between the two counts excludes
//! startup and shutdown. Machine load has little effect on instruction counts, so they can show a small difference
//! between two commits. They do depend on the compiler and dependency versions.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any failure must end the run.

mod cases;
mod count;

use std::process::ExitCode;

use cases::Case;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [] => {
            for case in Case::ALL {
                let count = count::for_each_message(case);
                println!("{:8} {count:>9} instructions per message", case.name());
            }
            ExitCode::SUCCESS
        }
        // The command that callgrind runs.
        ["run", case, messages, folder] => {
            let case = Case::named(case).expect("a case");
            case.run(messages.parse().expect("a number"), folder.as_ref());
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("error: unknown arguments\n  help: pass no arguments");
            ExitCode::from(2)
        }
    }
}
