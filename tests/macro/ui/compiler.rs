//! Runs a compiler directly, against the libraries that cargo has built for the test.

use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

/// Returns a command for `rustc` or `clippy-driver` that checks a crate with these dependencies.
pub(crate) fn command(program: &str, libraries: &[&str]) -> Command {
    let mut command = Command::new(Path::new(env!("CARGO")).with_file_name(program));
    command.args(["--emit=metadata", "--out-dir", env!("CARGO_TARGET_TMPDIR")]);
    for name in libraries {
        command.arg(format!("--extern={name}={}", library(name).display()));
    }
    // Cargo gives each build its own folder.
    let files = ARTIFACTS.iter().flat_map(files_of);
    let folders: BTreeSet<_> = files.filter_map(|file| Path::new(file).parent()).collect();
    for folder in folders {
        command.arg(format!("-Ldependency={}", folder.display()));
    }
    command
}

/// The artifacts that cargo built for this test.
static ARTIFACTS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."));
    cargo.args(["test", "--no-run"]);
    // The flags match `tests/run`, or else plain `cargo test`, so that nothing is built again.
    if cfg!(feature = "pinned-toolchain") {
        cargo.args(["--workspace", "--all-features"]);
    }
    cargo.args(["--test", env!("CARGO_CRATE_NAME"), "--message-format=json"]);
    // Cargo sets these for a test, and some build scripts run again when they change.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    let output = cargo.output().expect("cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    json_lines(&output.stdout)
});

fn files_of(artifact: &Value) -> impl Iterator<Item = &str> {
    let files = artifact["filenames"].as_array().into_iter().flatten();
    files.filter_map(Value::as_str)
}

fn library(name: &str) -> &'static Path {
    let mut files: Vec<&str> = ARTIFACTS
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name)
        .flat_map(files_of)
        .filter(|file| file.ends_with(".rmeta"))
        .collect();
    // Procedural macros can have several builds. The core's metadata contains the hash of the one that it uses.
    if files.len() > 1 && name != "inbox_core" {
        let core = fs::read(library("inbox_core")).expect("the core's metadata");
        let core = String::from_utf8_lossy(&core);
        files.retain(|file| {
            core.contains(
                file.trim_end_matches(".rmeta")
                    .rsplit('-')
                    .next()
                    .expect("a hash"),
            )
        });
    }
    assert_eq!(files.len(), 1, "builds of `{name}`: {files:?}");
    Path::new(files[0])
}

pub(crate) fn json_lines(output: &[u8]) -> Vec<Value> {
    let text = String::from_utf8_lossy(output);
    let parse = |line| serde_json::from_str(line).expect(&text);
    text.lines().map(parse).collect()
}
