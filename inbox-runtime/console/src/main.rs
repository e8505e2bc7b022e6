//! The CLI. See `inbox --help`.

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::process::ExitCode {
    inbox_console::cli::start().await
}
