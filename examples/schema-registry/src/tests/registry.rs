//! A schema registry on loopback, with the requests of Confluent's REST API that the example makes.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use serde_json::{Value, json};

#[derive(Default)]
pub(super) struct Contents {
    /// The id of each schema is its position, starting at 1.
    pub(super) schemas: Vec<Value>,
    pub(super) subjects: Vec<String>,
    /// The status of every response during an outage.
    pub(super) failure: Option<StatusCode>,
    pub(super) requests: usize,
}

type Shared = Arc<Mutex<Contents>>;

pub(super) struct Registry {
    pub(super) url: String,
    contents: Shared,
}

impl Registry {
    pub(super) async fn start() -> Self {
        let contents = Shared::default();
        let routes = Router::new()
            .route("/schemas/ids/{id}", get(find))
            .route("/schemas/guids/{guid}", get(find_by_guid))
            .route("/subjects/{subject}/versions/1", get(find))
            .route("/subjects/{subject}/versions", post(register))
            .with_state(Arc::clone(&contents));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, routes).into_future());
        Self { url, contents }
    }

    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Contents) -> T) -> T {
        action(&mut self.contents.lock().unwrap())
    }
}

impl Contents {
    /// Returns the schema's id.
    pub(super) fn add(&mut self, kind: &str, schema: &str) -> u8 {
        let schema = json!({ "schemaType": kind, "schema": schema });
        if !self.schemas.contains(&schema) {
            self.schemas.push(schema.clone());
        }
        let position = self.schemas.iter().position(|it| *it == schema);
        u8::try_from(position.unwrap() + 1).unwrap()
    }

    /// Adds an Avro schema that refers to the named types in other schemas. The subject of each is its id.
    pub(super) fn add_with(&mut self, schema: &Value, references: &[(&str, u8)]) -> u8 {
        let id = self.add("AVRO", &schema.to_string());
        let references = references.iter();
        let references = references
            .map(|(name, id)| json!({ "name": name, "subject": id.to_string(), "version": 1 }));
        let added = &mut self.schemas[usize::from(id) - 1];
        (added["references"], added["id"]) = (references.collect(), id.into());
        id
    }

    fn admit(&mut self) -> Result<(), (StatusCode, String)> {
        self.requests += 1;
        match self.failure {
            Some(status) => Err(error(status, u32::from(status.as_u16()) * 100 + 1)),
            None => Ok(()),
        }
    }
}

fn error(status: StatusCode, code: u32) -> (StatusCode, String) {
    let body = json!({ "error_code": code, "message": status.to_string() });
    (status, body.to_string())
}

async fn find(
    State(contents): State<Shared>,
    Path(id): Path<usize>,
) -> Result<String, (StatusCode, String)> {
    let mut contents = contents.lock().unwrap();
    contents.admit()?;
    let schema = contents.schemas.get(id - 1).map(Value::to_string);
    schema.ok_or_else(|| error(StatusCode::NOT_FOUND, 40403))
}

/// The last byte of a schema's GUID is its id.
async fn find_by_guid(
    contents: State<Shared>,
    Path(guid): Path<String>,
) -> Result<String, (StatusCode, String)> {
    let id = uuid::Uuid::parse_str(&guid).unwrap().as_bytes()[15];
    find(contents, Path(id.into())).await
}

async fn register(
    State(contents): State<Shared>,
    Path(subject): Path<String>,
    body: String,
) -> Result<String, (StatusCode, String)> {
    let mut contents = contents.lock().unwrap();
    contents.admit()?;
    let body: Value = serde_json::from_str(&body).unwrap();
    let text = |name| body[name].as_str().unwrap();
    let id = contents.add(text("schemaType"), text("schema"));
    contents.subjects.push(subject);
    Ok(json!({ "id": id }).to_string())
}
