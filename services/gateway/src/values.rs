//! Single keys, and ranges of them.

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use plinth_api::gateway::{
    Action, AtomicName, AtomicRequest, KeyAnswer, Operand, ReadVersionAnswer, Written,
};
use plinth_api::leases::{KeyLease, LeaseId, Ttl};
use plinth_api::{ErrorCode, HEADER_VERSION, Problem};
use plinth_client::{Freshness, Read, VersionedRead};
use plinth_service::{Answer, Body, Fails as _, Failure, Json, Query, Routes, tagged};
use plinth_types::{Key, KeyRange, Version};
use serde::{Deserialize, Serialize};
use utoipa_axum::routes;

use crate::admission::Admitted;
use crate::conditions::{conditions, tag, unmet};
use crate::execute::{COMMIT, Expected, ONCE, Plan, READ, failed, invalid};
use crate::http::Gateway;
use crate::keys::{key_of, suffixed, user_value};
use crate::range_deletes::{__path_delete_keys, delete_keys};
use crate::range_watches::{self, Listed};
use crate::ranges::{Given, Listing, Wanted, listed};
use crate::request_names::Named;
use crate::requester::Requester;
use crate::watches;

/// The header form of an idempotency id.
pub(crate) const IDEMPOTENCY_KEY: &str = "idempotency-key";

pub(crate) fn routes() -> Routes<Gateway> {
    let absent = &[ErrorCode::PreconditionFailed, ErrorCode::NotFound, ErrorCode::Unsatisfiable];
    Routes::new()
        .user(routes!(get_key).fails(READ).fails(&[ErrorCode::KeyNotFound]))
        .user(routes!(put_key, delete_key).fails(READ).fails(COMMIT).fails(ONCE).fails(absent))
        .user(
            routes!(atomic)
                .fails(READ)
                .fails(COMMIT)
                .fails(ONCE)
                .fails(&[ErrorCode::MethodNotAllowed]),
        )
        .user(
            routes!(get_keys).fails(READ).fails(&[ErrorCode::KeyNotFound, ErrorCode::HistoryGone]),
        )
        .user(routes!(put_key_b64, delete_keys).fails(READ).fails(COMMIT).fails(ONCE).fails(absent))
        .user(routes!(read_version).fails(READ))
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Consistency {
    /// No commit acknowledged before the request is missed.
    #[default]
    Strict,
    /// Commits of the last second may be missed.
    Snapshot,
    /// Whatever some storage has that was committed: served even while nothing can be committed.
    Stale,
}

/// Names a key that a path can't, and says how it is read.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
pub(crate) struct GetQuery {
    /// The key in base64.
    #[serde(default)]
    key_b64: Option<String>,
    /// How fresh the read must be.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Watches: how long to wait, such as `30s` or `500ms`; at most `30s`.
    #[serde(default)]
    wait: Option<String>,
    /// Watches: the value that the caller has seen, as text.
    #[serde(default)]
    value: Option<String>,
    /// Watches: the same in base64.
    #[serde(default)]
    value_b64: Option<String>,
    /// Watches: the key had no value.
    #[serde(default)]
    absent: bool,
}

/// Names a key that a path can't.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
pub(crate) struct KeyQuery {
    /// The key in base64.
    #[serde(default)]
    pub(crate) key_b64: Option<String>,
}

/// Names a key that a path can't, and how long it stays.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
pub(crate) struct PutQuery {
    /// The key in base64.
    #[serde(default)]
    key_b64: Option<String>,
    /// The key goes after this time, such as `30s`, unless it is written again before.
    #[serde(default)]
    ttl: Option<Ttl>,
    /// The key goes with this lease, unless it is written again before.
    #[serde(default)]
    lease: Option<LeaseId>,
}

/// Reads a key. Raw, with the version in `Plinth-Version`; with `Accept: application/json` both in
/// JSON. A key that ends in `/watch` is written with `%2Fwatch`.
#[utoipa::path(
    get, path = "/v1/keys/{*key}", tag = "keys",
    params(("key" = String, Path, description = "the key, percent-encoded"), GetQuery),
    responses(
        (status = 200, description = "the value", content((KeyAnswer = "application/json"), (String = "application/octet-stream"))),
    )
)]
async fn get_key(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<GetQuery>,
) -> Result<Response, Failure> {
    let GetQuery { key_b64, consistency, wait, value, value_b64, absent } = query;
    if let Some(key) = suffixed(uri.path(), key_b64.as_deref(), "watch")? {
        let seen = watches::Seen { value, value_b64, absent };
        // Boxed, or every read would move a future that has room for a watch.
        return Box::pin(watches::watch(gateway, &admitted, key, seen, wait.as_deref(), &headers))
            .await;
    }
    let unasked = [
        ("wait", wait.is_some()),
        ("value", value.is_some()),
        ("value_b64", value_b64.is_some()),
        ("absent", absent),
    ];
    if let Some((field, _)) = unasked.into_iter().find(|(_, given)| *given) {
        return Err(invalid(field, format!("{field} is for watches: …/watch?{field}=")));
    }
    let key = key_of(uri.path(), key_b64.as_deref())?;
    let requester = admitted.requester(&gateway).await?;
    answer_key(&gateway, &requester, key, consistency, &headers).await
}

async fn answer_key(
    gateway: &Gateway,
    requester: &Requester,
    key: Key,
    consistency: Consistency,
    headers: &HeaderMap,
) -> Result<Response, Failure> {
    requester.may_read(&KeyRange::single(&key))?;
    let (database, within) = (gateway.database(), gateway.deadline());
    let freshness = match consistency {
        Consistency::Strict => Freshness::Strict,
        Consistency::Snapshot => Freshness::Snapshot,
        Consistency::Stale => Freshness::Stale,
    };
    let read = database.get_versioned(&key, freshness, within).await.map_err(failed)?;
    let VersionedRead { read: Read { version, value }, mod_version } = read;
    let Some(value) = value else { return Err(no_key(&key, version)) };
    Ok(value_answer(KeyAnswer { key, value, version, mod_version }, headers))
}

pub(crate) fn no_key(key: &Key, version: Version) -> Failure {
    let problem = Problem::new(ErrorCode::KeyNotFound, format!("there is no key {key}"));
    problem.with("version", version).into()
}

/// A value as its caller wants it.
pub(crate) fn value_answer(answer: KeyAnswer, headers: &HeaderMap) -> Response {
    let (tag, version) = (tag(&answer.value, answer.mod_version), answer.version);
    let response = if accepts(headers, "application/json") {
        tagged(headers, &tag, Json(answer))
    } else {
        tagged(headers, &tag, Body(answer.value.0))
    };
    with_version(response, version)
}

pub(crate) fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    accept.is_some_and(|accept| accept.contains(kind))
}

/// Writes a key, with `If-Match` and `If-None-Match` only where it has what they say.
#[utoipa::path(
    put, path = "/v1/keys/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "the key, percent-encoded"), PutQuery,
        ("If-Match" = Option<String>, Header, description = "only if the key has a value with one of these entity tags; `*`: any value"),
        ("If-None-Match" = Option<String>, Header, description = "only if it has none with one of these; `*`: only if there is no such key"),
        ("Idempotency-Key" = Option<String>, Header, description = "the request's name: it is carried out once"),
    ),
    request_body(content = String, description = "the value: any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "committed", body = Written))
)]
async fn put_key(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<PutQuery>,
    Body(body): Body,
) -> Result<Response, Failure> {
    let PutQuery { key_b64, ttl, lease } = query;
    let key = key_of(uri.path(), key_b64.as_deref())?;
    let value = user_value(body)?;
    let checks = conditions(&headers, &key)?;
    let only_if_absent = checks.iter().any(|(_, expected)| *expected == Expected::Absent);
    let put = ("put", &key, &value, only_if_absent);
    let requester = admitted.requester(&gateway).await?;
    if ttl.is_none() && lease.is_none() {
        let named = name(&headers, &put)?;
        let plan = Plan { checks, ..Plan::blind(Action::Set(key, value)) };
        return gateway.write(&requester, &plan, named.as_ref()).await;
    }
    let named = name(&headers, &(put, ttl, lease))?;
    let random = || LeaseId(gateway.context().runtime().random_u128());
    let (id, lease) = match (ttl, lease) {
        (Some(_), Some(_)) => return Err(invalid("ttl", "give either ttl or lease")),
        // However often it is asked for under its name, it is the same lease.
        (Some(ttl), None) => {
            let id = named.as_ref().map_or_else(random, Named::lease);
            (id, KeyLease::New { id: Some(id), ttl })
        }
        (None, lease) => {
            let id = lease.unwrap_or_else(random);
            (id, KeyLease::Granted(id))
        }
    };
    let plan = Plan { checks, ..Plan::blind(Action::SetLeased(key, value, lease)) };
    gateway.write_with(&requester, &plan, named.as_ref(), Some(id)).await
}

/// Removes a key. Removing a key that is not there is no error.
#[utoipa::path(
    delete, path = "/v1/keys/{*key}", tag = "keys",
    params(
        ("key" = String, Path, description = "the key, percent-encoded"), KeyQuery,
        ("If-Match" = Option<String>, Header, description = "only if the key has a value with one of these entity tags; `*`: any value"),
        ("Idempotency-Key" = Option<String>, Header, description = "the request's name: it is carried out once"),
    ),
    responses((status = 200, description = "committed", body = Written))
)]
async fn delete_key(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<KeyQuery>,
) -> Result<Response, Failure> {
    let key = key_of(uri.path(), query.key_b64.as_deref())?;
    let checks = conditions(&headers, &key)?;
    let named = name(&headers, &("delete", &key))?;
    let requester = admitted.requester(&gateway).await?;
    let plan = Plan { checks, ..Plan::blind(Action::Clear(key)) };
    gateway.write(&requester, &plan, named.as_ref()).await
}

/// Makes a key's value of what it is at the commit: the path is the key's, then `/atomic`.
#[utoipa::path(
    post, path = "/v1/keys/{*key}", operation_id = "atomic_operation", tag = "keys",
    params(
        ("key" = String, Path, description = "the key, percent-encoded"), KeyQuery,
        ("Idempotency-Key" = Option<String>, Header, description = "the request's name: it is carried out once"),
    ),
    request_body = AtomicRequest,
    responses((status = 200, description = "committed", body = Written))
)]
async fn atomic(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<KeyQuery>,
    request: Result<Json<AtomicRequest>, Failure>,
) -> Result<Response, Failure> {
    let Some(key) = suffixed(uri.path(), query.key_b64.as_deref(), "atomic")? else {
        let detail = format!("nothing is posted to {}: atomic operations to …/atomic", uri.path());
        let failure = Failure::new(ErrorCode::MethodNotAllowed, detail);
        return Ok(([(header::ALLOW, "GET, HEAD, PUT, DELETE")], failure).into_response());
    };
    let Json(request) = request?;
    let AtomicRequest { op, operand, offset } = &request;
    let named =
        name(&headers, &("atomic", &key, Operation { op, operand, offset: offset.unwrap_or(0) }))?;
    let plan = Plan::blind(Action::from(request.into_change(key)));
    let requester = admitted.requester(&gateway).await?;
    gateway.write(&requester, &plan, named.as_ref()).await
}

/// An atomic operation as its idempotency id has it. Every release must write it the same.
#[derive(Serialize)]
struct Operation<'a> {
    op: &'a AtomicName,
    operand: &'a Operand,
    offset: u32,
}

/// Which keys.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
pub(crate) struct ListQuery {
    /// One key, in base64: answered as `/v1/keys/{key}` answers.
    #[serde(default)]
    key_b64: Option<String>,
    /// How fresh that one must be. Ranges are always strict.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// What the keys begin with, percent-encoded.
    #[serde(default)]
    prefix: Option<String>,
    /// The first key, percent-encoded.
    #[serde(default)]
    from: Option<String>,
    /// The first key after the range, percent-encoded.
    #[serde(default)]
    to: Option<String>,
    /// Keys of a page: 1 to 10,000, 1,000 by default.
    #[serde(default)]
    #[param(minimum = 1, maximum = 10_000)]
    limit: Option<u32>,
    /// From the end.
    #[serde(default)]
    reverse: bool,
    /// Goes on where a page ended, at the same version, in the same range and direction.
    #[serde(default)]
    cursor: Option<String>,
    /// Watches the range: waits for its next changes, or tells all that follow with `Accept: text/event-stream`.
    #[serde(default)]
    watch: Option<String>,
    /// Watches: tell the changes after this version, by default those from now on.
    #[serde(default)]
    after: Option<String>,
    /// Watches: how long to wait, such as `30s` or `500ms`; at most `30s`.
    #[serde(default)]
    wait: Option<String>,
    /// Watches: tell the values before, too.
    #[serde(default)]
    previous: bool,
}

/// Reads a range of keys, a page at a time; `cursor` asks for the next page of the same version. With `watch` it tells
/// every committed change of the range, in order.
#[utoipa::path(
    get, path = "/v1/keys", operation_id = "list_keys", tag = "keys", params(ListQuery),
    responses((status = 200, description = "a page; the value itself where `key_b64` names one key",
        content((Listed = "application/json"), (String = "application/octet-stream"),
            (String = "text/event-stream"))))
)]
async fn get_keys(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    if query.key_b64.is_some() {
        let key = key_of(uri.path(), query.key_b64.as_deref())?;
        let requester = admitted.requester(&gateway).await?;
        return answer_key(&gateway, &requester, key, query.consistency, &headers).await;
    }
    let ListQuery { prefix, from, to, limit, reverse, cursor, .. } = &query;
    let given = Given { prefix: prefix.is_some(), from: from.is_some(), to: to.is_some() };
    let raw = uri.query().unwrap_or_default();
    if query.watch.as_deref().is_some_and(|watch| watch != "false") {
        let range = listed(raw, given)?;
        if !KeyRange::user_keys().covers(&range) {
            return Err(invalid("watch", "only users' keys can be watched by range"));
        }
        let (after, wait) = (query.after.as_deref(), query.wait.as_deref());
        let asked = range_watches::Asked { after, wait, previous: query.previous };
        return range_watches::watch(gateway, &admitted, range, asked, &headers).await;
    }
    let unasked = [
        ("after", query.after.is_some()),
        ("wait", query.wait.is_some()),
        ("previous", query.previous),
    ];
    if let Some((field, _)) = unasked.into_iter().find(|(_, given)| *given) {
        return Err(invalid(field, format!("{field} is for watches: add &watch")));
    }
    let wanted = Wanted { limit: *limit, reverse: *reverse, cursor: cursor.as_deref() };
    let listing = Listing::new(raw, given, wanted)?;
    let requester = admitted.requester(&gateway).await?;
    requester.may_read(&listing.range)?;
    let transaction = gateway.database().begin(gateway.deadline());
    if requester.reads_system_keys() {
        transaction.read_system_keys();
    }
    if let Some(version) = listing.version {
        transaction.set_read_version(version);
    }
    let taken = gateway.budget(listing.most_bytes()).await?;
    Ok(taken.until_sent(listing.page(&transaction).await?))
}

/// Writes a key that stands in the query.
#[utoipa::path(
    put, path = "/v1/keys", tag = "keys",
    params(
        PutQuery,
        ("If-Match" = Option<String>, Header, description = "only if the key has a value with one of these entity tags; `*`: any value"),
        ("If-None-Match" = Option<String>, Header, description = "only if it has none with one of these; `*`: only if there is no such key"),
        ("Idempotency-Key" = Option<String>, Header, description = "the request's name: it is carried out once"),
    ),
    request_body(content = String, description = "the value: any bytes", content_type = "application/octet-stream"),
    responses((status = 200, description = "committed", body = Written))
)]
async fn put_key_b64(
    state: State<Gateway>,
    admitted: Admitted,
    uri: Uri,
    headers: HeaderMap,
    query: Query<PutQuery>,
    body: Body,
) -> Result<Response, Failure> {
    put_key(state, admitted, uri, headers, query, body).await
}

/// The latest committed version: no commit that was acknowledged before the request is above it.
#[utoipa::path(
    get, path = "/v1/read_version", tag = "keys",
    responses((status = 200, body = ReadVersionAnswer))
)]
async fn read_version(
    State(gateway): State<Gateway>,
    admitted: Admitted,
) -> Answer<ReadVersionAnswer> {
    admitted.requester(&gateway).await?;
    let version = gateway.database().read_version(gateway.deadline()).await.map_err(failed)?;
    Ok(Json(ReadVersionAnswer { version }))
}

/// The idempotency id of the header.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, Failure> {
    let Some(value) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    value
        .to_str()
        .map(Some)
        .map_err(|_| invalid("Idempotency-Key", "Idempotency-Key must be ASCII"))
}

pub(crate) fn name(
    headers: &HeaderMap,
    request: &impl Serialize,
) -> Result<Option<Named>, Failure> {
    idempotency_key(headers)?.map(|id| Named::new(id, request)).transpose()
}

impl Gateway {
    pub(crate) async fn write(
        &self,
        requester: &Requester,
        plan: &Plan,
        named: Option<&Named>,
    ) -> Result<Response, Failure> {
        self.write_with(requester, plan, named, None).await
    }

    /// The same, with the lease that the key has.
    async fn write_with(
        &self,
        requester: &Requester,
        plan: &Plan,
        named: Option<&Named>,
        lease: Option<LeaseId>,
    ) -> Result<Response, Failure> {
        let answer = self.execute(requester, plan, named).await.map_err(unmet)?;
        let version = answer.version;
        let versionstamp = answer.versionstamp.unwrap_or_default();
        Ok(with_version(Json(Written { version, versionstamp, lease }).into_response(), version))
    }
}

pub(crate) fn with_version(mut response: Response, version: Version) -> Response {
    response
        .headers_mut()
        .insert(const { HeaderName::from_static(HEADER_VERSION) }, HeaderValue::from(version.0));
    response
}
