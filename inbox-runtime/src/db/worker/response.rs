//! The response to a client is a column of its claim, so the two are committed and purged together.

use inbox_core::handler::Response;

use crate::db::driver::dialect::Dialect;
use crate::db::tables::claim::{ClaimKey, select};

/// The status that replaces an erased response.
const GONE: u16 = 410;

/// Loads the response of a claim. The claim must exist.
pub(crate) async fn load<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<Option<Response>> {
    let row = select::<Db>(conn, Db::table_names(statements), key, "response").await?;
    let stored = row.ok_or(sqlx::Error::RowNotFound)?.optional_bytes(0)?;
    Ok(stored.and_then(|stored| match &*stored {
        [] => Some(Response::new(GONE)),
        stored => decode(stored),
    }))
}

/// Returns the stored form: the status, a line for each header, an empty line and the body. It must not change.
pub(in crate::db) fn encode(response: &Response) -> Vec<u8> {
    let mut stored = response.status.to_string().into_bytes();
    for (name, value) in response.headers.iter() {
        stored.extend([b"\n", name.as_bytes(), b":", value].concat());
    }
    [&stored[..], b"\n\n", &response.body].concat()
}

fn decode(stored: &[u8]) -> Option<Response> {
    let end = stored.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = stored[..end].split(|byte| *byte == b'\n');
    let mut response = Response::new(str::from_utf8(lines.next()?).ok()?.parse().ok()?);
    for line in lines {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        response = response.header(str::from_utf8(parts.next()?).ok()?, parts.next()?.to_vec());
    }
    Some(response.body(stored[end + 2..].to_vec()))
}
