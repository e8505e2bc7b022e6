//! Runs the README's `curl` command, and stops the server.

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use super::*;

#[tokio::test]
async fn the_readme_curl_command_sent_twice_takes_effect_once() -> Result<(), BoxError> {
    let readme = include_str!("../README.md");
    let rest = &readme[readme.find("\ncurl ").unwrap()..];
    let (line, _) = rest.split_once("\n```").unwrap();

    let folder = tempfile::tempdir()?;
    let pool = open_database(folder.path()).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    // The README's port may be taken, and on a busy machine the first request may be too early.
    let line = format!(
        "{line} --connect-to {ADDRESS}:{} --noproxy '*' --retry 5",
        listener.local_addr()?
    );
    let send_twice = async {
        for _ in 0..2 {
            let output = Command::new("sh")
                .args(["-c", &line])
                .output()
                .await
                .unwrap();
            assert!(
                String::from_utf8_lossy(&output.stdout).contains("200 OK"),
                "{output:?}"
            );
        }
        let unfinished = "SELECT 1 FROM inbox_messages WHERE status <> 'done' \
            UNION ALL SELECT 1 FROM inbox_outbox WHERE status <> 'sent'";
        while sqlx::query(unfinished)
            .fetch_optional(&pool)
            .await
            .unwrap()
            .is_some()
        {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_mins(2), run(&pool, listener, send_twice)).await??;
    assert_eq!(bookings(&pool).await?, [("ada".to_owned(), 4200)]);
    let receipts = sqlx::query("SELECT 1 FROM receipts").fetch_all(&pool);
    assert_eq!(receipts.await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_stalled_client_does_not_hold_up_the_shutdown() -> Result<(), BoxError> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mut stalled = TcpStream::connect(address).await?;
    stalled.write_all(b"POST /bank HTTP/1.1\r\n").await?;
    // The server accepts connections in order, so it has read the stalled one once it has responded to another.
    let later_request = async {
        let mut curl = Command::new("curl");
        let output = curl.args(["--noproxy", "*", &address.to_string()]).output();
        assert!(output.await.unwrap().status.success());
    };
    let serving = serve(listener, axum::Router::new(), later_request);
    Ok(timeout(Duration::from_mins(1), serving).await?)
}
