//! The crate under edit: an application that depends on `inbox-runtime`, as a user's would.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The text that precedes each case.
pub(crate) const PRELUDE: &str = "\
use inbox_runtime::{Batch, HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::Postgres;

/// What was ordered.
#[derive(serde::Deserialize)]
pub struct OrderPlaced {
    pub account: String,
    pub amount_cents: i64,
}

#[derive(Clone)]
pub struct Rates {
    pub percent: i64,
}
";

/// Writes the crate into `folder` as a separate workspace. Otherwise rust-analyzer would load and build this entire
/// one.
pub(crate) fn write(folder: &Path) -> io::Result<PathBuf> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../..")
        .canonicalize()?;
    let root = folder.join("shop");
    fs::create_dir_all(root.join("src"))?;
    let manifest = format!(
        r#"[package]
name = "shop"
version = "0.0.0"
edition = "2024"

[dependencies]
inbox-runtime = {{ path = '{}' }}
serde = {{ version = "1", features = ["derive"] }}
sqlx = {{ version = "0.9", default-features = false, features = ["postgres", "runtime-tokio"] }}

[workspace]
"#,
        repository.join("inbox-runtime").display()
    );
    fs::write(root.join("Cargo.toml"), manifest)?;
    // Use the same dependency versions as the other tests.
    fs::copy(repository.join("Cargo.lock"), root.join("Cargo.lock"))?;
    fs::write(root.join("src/lib.rs"), PRELUDE)?;
    Ok(root)
}
