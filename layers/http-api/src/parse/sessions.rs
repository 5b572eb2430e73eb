//! Requests within an interactive transaction.

use bytes::Bytes;
use http::{HeaderMap, Method, header};
use percent_encoding::percent_decode_str;
use plinth_api::gateway::Action;
use plinth_service::Failure;
use plinth_types::Key;

use super::input::{IDEMPOTENCY_KEY, Input, Parse};
use super::path::user_value;
use super::reads::Format;
use crate::request::{Expected, Listing, Plan, Step};

/// A request below `/v1/transactions/{id}`.
pub(crate) struct InSession<T>(pub(crate) Envelope, pub(crate) T);

/// The transaction's id, and the parts of a request that are needed to forward it.
pub(crate) struct Envelope {
    pub(crate) id: String,
    pub(crate) method: Method,
    pub(crate) path_and_query: String,
    pub(crate) headers: HeaderMap,
}

impl<T: Parse> Parse for InSession<T> {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        let parts = input.parts;
        let id = percent_decode_str(input.split_path().0).decode_utf8_lossy().into_owned();
        let path_and_query =
            parts.uri.path_and_query().map(ToString::to_string).unwrap_or_default();
        let mut headers = HeaderMap::new();
        for name in [
            header::ACCEPT,
            header::CONTENT_TYPE,
            header::IF_MATCH,
            header::IF_NONE_MATCH,
            IDEMPOTENCY_KEY,
        ] {
            for value in parts.headers.get_all(&name) {
                headers.append(&name, value.clone());
            }
        }
        let method = if parts.method == Method::HEAD { Method::GET } else { parts.method.clone() };
        Ok(InSession(Envelope { id, method, path_and_query, headers }, T::parse(input)?))
    }
}

/// A `GET` of a key or page.
pub(crate) struct SessionRead(pub(crate) Step, pub(crate) Format);

impl Parse for SessionRead {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        input.skip_unset(&["reverse"]);
        Ok(match input.optional_key()? {
            Some(key) => SessionRead(Step::Get(key), Format::parse(input)?),
            None => SessionRead(Step::List(Listing::parse(input)?), Format::default()),
        })
    }
}

/// The head of a `PUT` of a key.
pub(crate) struct SessionWrite {
    key: Key,
    checks: Vec<(Key, Expected)>,
}

impl Parse for SessionWrite {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        let key = input.key()?;
        Ok(SessionWrite { checks: input.conditions(&key)?, key })
    }
}

impl SessionWrite {
    pub(crate) fn with_body(self, body: Bytes) -> Result<Step, Failure> {
        Ok(Step::Apply(Plan::write(self.checks, Action::Set(self.key, user_value(body)?))))
    }
}
