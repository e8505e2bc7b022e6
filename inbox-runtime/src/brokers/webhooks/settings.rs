//! The settings of an endpoint, and their checks.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderName;
use axum::routing::MethodFilter;
use inbox_core::__internal::CONTENT_ENCODING;
use inbox_core::Place;
use inbox_core::adapter::Purpose;

use super::scheme::Scheme;

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) path: String,
    pub(super) scheme: Arc<dyn Scheme>,
    /// Whether the body of a request is signed, and most of its headers are not.
    pub(super) is_signed: bool,
    pub(super) methods: MethodFilter,
    pub(super) id_places: Vec<Place>,
    pub(super) kept_headers: Vec<String>,
    pub(super) max_body: usize,
    pub(super) max_buffered: usize,
    pub(super) body_timeout: Duration,
    pub(super) deadline: Duration,
}

impl Settings {
    pub(super) fn new(path: String, scheme: Arc<dyn Scheme>) -> Self {
        Self {
            path,
            is_signed: true,
            methods: scheme.methods(),
            id_places: scheme.id_places(),
            kept_headers: Vec::new(),
            max_body: scheme.max_body(),
            max_buffered: 64 << 20,
            body_timeout: Duration::from_secs(10),
            deadline: Duration::from_secs(30),
            scheme,
        }
    }

    pub(super) fn id_headers(&self) -> impl Iterator<Item = &str> {
        self.id_places.iter().filter_map(|place| match place {
            Place::Header(name) => Some(&**name),
            _ => None,
        })
    }

    /// Returns the headers that the settings refer to.
    pub(super) fn named_headers(&self) -> impl Iterator<Item = &str> {
        self.id_headers()
            .chain(self.kept_headers.iter().map(String::as_str))
    }

    /// Checks the path with stricter rules than axum's, because axum panics on an invalid path.
    pub(super) fn has_valid_path(&self) -> bool {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~%:@+=,".contains(c);
        self.path.starts_with('/') && self.path.chars().all(is_allowed) && !self.path.contains("/:")
    }

    /// Checks the places of a value. No unsigned input may change the identity of a message with a signed id.
    pub(super) fn place_problem(
        &self,
        purpose: Purpose,
        places: &[Place],
        is_transformed: bool,
    ) -> Option<String> {
        if purpose.is_identity()
            && let Some(place) = self.unsigned_rival(purpose, places, is_transformed)
        {
            return Some(format!(
                "the sender signs its ids, but with another value in `{place}`, a captured request could be resent as \
                 a new message; read the {purpose} from the payload, or from a header that only a transform sets"
            ));
        }
        let mut parts = places.iter().flat_map(Place::flatten);
        parts.find_map(|part| match part {
            Place::Header(name) if !is_transformed && !self.has_header(name) => Some(format!(
                "the endpoint may drop that header; add `.keep_header({name:?})`"
            )),
            _ => None,
        })
    }

    /// Keeps only known or requested headers, because envelopes are stored and any header could hold a credential.
    pub(super) fn keeps(&self, name: &str) -> bool {
        match name {
            CONTENT_ENCODING => false,
            "traceparent" | "tracestate" | "idempotency-key" => true,
            _ => {
                name.starts_with("ce-")
                    || self
                        .named_headers()
                        .any(|named| named.eq_ignore_ascii_case(name))
            }
        }
    }

    fn has_header(&self, name: &str) -> bool {
        self.keeps(&name.to_ascii_lowercase())
    }

    /// Returns an unsigned place that would take precedence over a signed id.
    fn unsigned_rival<'p>(
        &self,
        purpose: Purpose,
        places: &'p [Place],
        is_transformed: bool,
    ) -> Option<&'p Place> {
        if places == self.id_places {
            return None;
        }
        // A captured id can be moved to another of the scheme's headers, and a later place would then apply.
        let id_header = self.id_headers().next().filter(|_| places.len() == 1);
        let is_signed = |place: &Place| {
            place.flatten().into_iter().all(|part| match part {
                Place::Payload(_)
                | Place::Variant(_)
                | Place::PayloadHash
                | Place::CloudEventId
                | Place::CloudEventTime
                | Place::TimeInId
                | Place::Parts(_) => self.is_signed,
                _ if !self.scheme.signs_id() => false,
                Place::IdProperty => true,
                Place::Header(name)
                    if id_header.is_some_and(|id| id.eq_ignore_ascii_case(name)) =>
                {
                    true
                }
                // A transform sees only signed input, so its output counts as signed.
                Place::Header(name) => {
                    is_transformed && !self.has_header(name) && !describes_body(name)
                }
                Place::KeyProperty | Place::CorrelationIdProperty => is_transformed,
                _ => false,
            })
        };
        let mut rest = places.iter().skip_while(|place| is_signed(place));
        let unsigned = rest.next()?;
        let is_id_signed = match purpose {
            Purpose::Tenant if !is_transformed => self.id_places.iter().any(is_signed),
            _ => rest.any(is_signed),
        };
        (self.scheme.signs_id() || is_id_signed).then_some(unsigned)
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = self.scheme.problems();
        if self.path.contains('{') {
            problems.push(format!(
                "all URLs that match the path {:?} would share their ids, so messages could be dropped as duplicates; \
                 create an endpoint for each URL",
                self.path
            ));
        } else if !self.has_valid_path() {
            problems.push(format!(
                "the path {:?} is not a valid route; use a path like \"/hooks/stripe\"",
                self.path
            ));
        }
        for name in self.named_headers() {
            if HeaderName::try_from(name).is_err() {
                problems.push(format!(
                    "{name:?} is not a header name; use one such as \"x-event-id\""
                ));
            }
        }
        if self.max_buffered < self.max_body {
            problems.push(format!(
                "max_buffered({}) is less than max_body({}); raise it",
                self.max_buffered, self.max_body
            ));
        }
        for (name, is_zero) in [
            ("max_body", self.max_body == 0),
            ("body_timeout", self.body_timeout.is_zero()),
            ("deadline", self.deadline.is_zero()),
        ] {
            if is_zero {
                problems.push(format!(
                    "a `{name}` of zero would reject valid requests; raise it"
                ));
            }
        }
        problems
    }
}

/// Returns `true` for the headers that are needed to read the body.
pub(super) fn describes_body(name: &str) -> bool {
    name.eq_ignore_ascii_case(CONTENT_ENCODING) || name.eq_ignore_ascii_case("content-type")
}
