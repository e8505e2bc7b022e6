//! The service's HTTP API and probes. A real service would authenticate the tenant.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use sqlx::PgPool;

use crate::repository::{self, Error};

pub(crate) fn router(
    pool: PgPool,
    is_ready: impl Fn() -> bool + Clone + Send + Sync + 'static,
) -> Router {
    let readiness = move || async move {
        if is_ready() {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Router::new()
        .route("/tenants/{tenant}/accounts/{id}", get(balance).post(open))
        // Liveness checks no dependencies, because a restart would not fix them.
        .route("/live", get(StatusCode::OK))
        .route("/ready", get(readiness))
        .with_state(pool)
}

async fn open(
    State(pool): State<PgPool>,
    Path((tenant, account)): Path<(String, String)>,
) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    repository::set_tenant(&mut *tx, &tenant).await?;
    repository::open(&mut tx, &account).await?;
    Ok(tx.commit().await?)
}

async fn balance(
    State(pool): State<PgPool>,
    Path((tenant, account)): Path<(String, String)>,
) -> Result<String, Error> {
    let mut tx = pool.begin().await?;
    repository::set_tenant(&mut *tx, &tenant).await?;
    Ok(repository::balance(&mut tx, &account).await?.to_string())
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match self {
            Self::UnknownAccount => StatusCode::NOT_FOUND.into_response(),
            Self::Database(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}
