//! Lets a rollback reach browsers. The files of an earlier revision are older than the page that a browser has kept, so
//! most servers would answer its reload with 304. For such a revision the node compares the dates exactly, as nginx does.

use embermesh_engine::service::Body;
use http::header::{CONTENT_LENGTH, IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};

use crate::actions::registry::entity::Action;

/// The date of what the client has.
pub(super) struct Revalidation(HeaderValue);

impl Revalidation {
    /// Takes the date out of the request, if the server could misjudge it. An entity tag then decides alone.
    pub(super) fn take(head: &mut Parts, service: &Action) -> Option<Self> {
        let has_date =
            head.headers.contains_key(IF_MODIFIED_SINCE) && matches!(head.method, Method::GET | Method::HEAD);
        if !has_date || !has_earlier_files(service) {
            return None;
        }
        let date = head.headers.remove(IF_MODIFIED_SINCE)?;
        (!head.headers.contains_key(IF_NONE_MATCH)).then_some(Self(date))
    }

    pub(super) fn judge(self, response: &mut Response<Body>) {
        if response.status() == StatusCode::OK && response.headers().get(LAST_MODIFIED) == Some(&self.0) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            *response.body_mut() = Body::default();
            response.headers_mut().remove(CONTENT_LENGTH);
        }
    }
}

fn has_earlier_files(service: &Action) -> bool {
    has_returned(service.code_hashes()) || has_returned(service.bundles_by_age().map(|(_, hash)| hash))
}

/// Whether the first hash comes again after another one.
fn has_returned<'a>(mut newest_first: impl Iterator<Item = &'a str>) -> bool {
    let Some(present) = newest_first.next() else { return false };
    newest_first.skip_while(|hash| *hash == present).any(|hash| hash == present)
}
