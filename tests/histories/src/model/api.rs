//! Sends requests to gateways, and records the claims of their responses in the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Builder;
use http::{HeaderMap, Request, header};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::gateway::{
    KeyAnswer, KeyCount, KeyFields, Page, RangeChanges, ReadResult, TransactionAnswer, WatchEvent,
};
use plinth_api::leases::{LeaseAnswer, LeaseId, LeaseStatus};
use plinth_api::{ErrorCode, Nothing, Outcome, Problem};
use plinth_types::{Key, KeyRange, Value, Version, Versionstamp};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::log::{Commit, Condition, Event, Mutation, Route, Rows, Snapshot, Start, Write, rows};
use super::{Missing, Model, anomaly};
use crate::users::Lost;

/// The prefix of the keys that the model describes.
pub(super) const KEYS: &str = "model/keys/";
const RECEIPTS: &str = "model/receipts/";
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Storages serve older versions than this from their history. A recovery skips more.
const WINDOW: u64 = 5_000_000;
/// The longest that a renewal waits for the keys of a lease that has ended.
const ENDED_LEASE_WAIT: Duration = Duration::from_secs(2);
/// No fault causes these errors, so each is wrong unless the request expects it.
const VERDICTS: [ErrorCode; 9] = [
    ErrorCode::InvalidRequest,
    ErrorCode::NotFound,
    ErrorCode::KeyNotFound,
    ErrorCode::CheckFailed,
    ErrorCode::PreconditionFailed,
    ErrorCode::IdempotencyMismatch,
    ErrorCode::HistoryGone,
    ErrorCode::LimitExceeded,
    ErrorCode::Internal,
];

pub(super) enum Failure {
    /// The request was refused with one of the codes that its caller expects.
    Expected(Box<Problem>),
    /// The request had no effect.
    Unavailable,
    /// The request may have had an effect, or may still have one.
    Unknown,
}

/// The version that a key is read at.
#[derive(Clone, Copy)]
pub(super) enum ReadAt {
    Latest,
    /// A value of `consistency` other than `strict`.
    Relaxed(&'static str),
    Version(Version),
}

/// The request for the next page of a listing.
#[derive(Clone)]
pub(super) struct Listing {
    /// The keys that earlier pages have not covered.
    pub(super) range: KeyRange,
    pub(super) limit: usize,
    pub(super) reverse: bool,
    pub(super) at: Option<Version>,
    pub(super) cursor: Option<String>,
}

/// The fields of the responses to all writes.
#[derive(Deserialize)]
struct WriteResponse {
    version: Version,
    versionstamp: Option<Versionstamp>,
    lease: Option<LeaseId>,
}

pub(super) fn all_keys() -> KeyRange {
    KeyRange::of_prefix(&KEYS.into())
}

impl Model {
    /// Sends a request to any gateway.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        (head, body): (Builder, Bytes),
        expected: &[ErrorCode],
    ) -> Result<(T, HeaderMap), Failure> {
        let uri = head.uri_ref().map(ToString::to_string).unwrap_or_default();
        let complain = |seen: String| self.complain("response", format!("{uri}: {seen}"));
        let request = head.header(header::ACCEPT, "application/json").body(body);
        let request = request.map_err(|error| complain(error.to_string()))?;
        let (head, body) = match self.world.send(self.below(self.world.gateways()), request).await {
            Ok(response) => response.into_parts(),
            Err(Lost::NotSent(_)) => return Err(Failure::Unavailable),
            Err(Lost::Unanswered(_)) => return Err(Failure::Unknown),
        };
        let malformed = |error| complain(format!("{error} in {body:?}"));
        if head.status.is_success() {
            return Ok((serde_json::from_slice(&body).map_err(malformed)?, head.headers));
        }
        let problem: Problem = serde_json::from_slice(&body).map_err(malformed)?;
        Err(match problem.code {
            code if expected.contains(&code) => Failure::Expected(Box::new(problem)),
            code if VERDICTS.contains(&code) => complain(problem.to_string()),
            _ if problem.outcome == Outcome::NotCommitted => Failure::Unavailable,
            _ => Failure::Unknown,
        })
    }

    fn complain(&self, rule: &str, seen: String) -> Failure {
        self.log().complaints.push(anomaly(rule, seen));
        Failure::Unknown
    }

    /// Sends one attempt of a write whose first attempt began at `first`.
    pub(super) async fn attempt(
        &self,
        write: &Arc<Write>,
        first: Start,
    ) -> Result<Commit, Failure> {
        let start = self.log().start();
        let lease = write.mutations.iter().find_map(|mutation| match mutation {
            Mutation::SetWithLease(_, _, lease) => Some(*lease),
            _ => None,
        });
        let mut expected = Vec::from_iter(lease.map(|_| ErrorCode::NotFound));
        let result = if write.route == Route::Single {
            expected.push(ErrorCode::PreconditionFailed);
            self.send(single(write), &expected).await.map(|(response, _)| {
                let WriteResponse { version, versionstamp: stamp, lease } = response;
                Commit { version, stamp, lease, rows: None }
            })
        } else {
            expected.push(ErrorCode::CheckFailed);
            self.send(transaction(write), &expected).await.map(|(response, _)| {
                let TransactionAnswer { version, versionstamp: stamp, mut reads, .. } = response;
                let rows = match reads.pop() {
                    Some(ReadResult::Range { items, .. }) => rows(items),
                    _ => Rows::new(),
                };
                Commit { version, stamp, lease: None, rows: Some(rows) }
            })
        };
        let mut log = self.log();
        match (&result, lease) {
            (Ok(commit), _) => log.record(first, Event::Committed(write.clone(), commit.clone())),
            (Err(Failure::Expected(problem)), Some(lease))
                if problem.code == ErrorCode::NotFound =>
            {
                log.record(start, Event::LeaseEnded(lease));
            }
            (Err(Failure::Expected(_)), _) => {
                log.count("failed_condition");
                log.record(start, Event::ConditionFailed(write.clone()));
            }
            (Err(_), _) => {}
        }
        result
    }

    /// Finds out whether a write has committed. Sending it again may commit it now.
    pub(super) async fn settle(&self, write: &Arc<Write>, first: Start) -> Result<(), Failure> {
        if write.route != Route::Receipted {
            return self.attempt(write, first).await.map(drop);
        }
        let request = get(&format!("/v1/keys/{RECEIPTS}{}", write.number));
        let (receipt, _) = self.send::<KeyAnswer>(request, &[ErrorCode::KeyNotFound]).await?;
        let stamp = receipt.value.as_bytes().last_chunk::<10>();
        let stamp = stamp.and_then(|bytes| Versionstamp::from_prefix(bytes));
        let version = stamp.unwrap_or_default().version;
        let commit = Commit { version, stamp, ..Commit::default() };
        self.log().record(first, Event::Committed(write.clone(), commit));
        Ok(())
    }

    /// Sends a different request with the idempotency key of a committed write, which must be refused.
    pub(super) async fn reuse_key(&self, write: &Write) {
        let head = Request::put(format!("/v1/keys/{KEYS}never"));
        let request = (head.header(IDEMPOTENCY_KEY, idempotency_key(write)), Bytes::new());
        match self.send::<Json>(request, &[ErrorCode::IdempotencyMismatch]).await {
            Ok(_) => _ = self.complain("idempotency", format!("the key of {write:?} was reused")),
            Err(Failure::Expected(_)) => self.log().count("idempotency_mismatch"),
            Err(_) => {}
        }
    }

    /// Reads a key, and returns its value and `mod_version`.
    pub(super) async fn get(
        &self,
        key: &Key,
        at: ReadAt,
    ) -> Result<Option<(Value, Version)>, Failure> {
        let (query, old) = match at {
            ReadAt::Latest => (String::new(), None),
            ReadAt::Relaxed(consistency) => (format!("?consistency={consistency}"), None),
            ReadAt::Version(version) => (format!("?at={version}"), Some(version)),
        };
        let path = format!("{}{query}", key_path(key));
        let mut expected = vec![ErrorCode::KeyNotFound];
        expected.extend(old.map(|_| ErrorCode::HistoryGone));
        let start = self.log().start();
        let (version, found, fields) = match self.send::<KeyAnswer>(get(&path), &expected).await {
            Ok((KeyAnswer { value, version, fields, .. }, headers)) => {
                let (mod_version, tag) =
                    (fields.mod_version.unwrap_or_default(), headers.get("etag"));
                if fields.mod_version.is_none()
                    || tag.is_none_or(|tag| *tag != format!("\"{mod_version}\""))
                {
                    self.complain("response", format!("{path}: ETag {tag:?} for {mod_version}"));
                }
                (version, Some((value, mod_version)), fields)
            }
            Err(Failure::Expected(problem)) if problem.code == ErrorCode::KeyNotFound => {
                let version = problem.facts.get("version").and_then(|text| text.parse().ok());
                let missing =
                    || self.complain("response", format!("{path}: 404 without a version"));
                (version.ok_or_else(missing)?, None, KeyFields::default())
            }
            Err(failure) => {
                return Err(self.note_gone(failure, &KeyRange::single(key), old, Missing::Rows));
            }
        };
        self.answered_at(old, version, "old_get");
        let snapshot =
            Snapshot::of_key(key, version, found.clone().map(|(value, _)| value), fields);
        let is_strict = matches!(at, ReadAt::Latest);
        self.log().record(start, Event::Read { snapshot, is_strict });
        Ok(found)
    }

    /// Reads at a version that no cluster reaches, which must be refused.
    pub(super) async fn get_future(&self, key: &Key) {
        let path = format!("{}?at={}", key_path(key), i64::MAX);
        if let Ok((response, _)) = self.send::<Json>(get(&path), &[ErrorCode::InvalidRequest]).await
        {
            self.complain("response", format!("{path}: {response}"));
        }
    }

    /// Reads a page. Returns the part of the range that it covers, and the request for the next page.
    pub(super) async fn page(
        &self,
        listing: &Listing,
    ) -> Result<(Snapshot, Option<Listing>), Failure> {
        let Listing { range, limit, reverse, at, cursor } = listing;
        let first = || format!("{}&reverse={reverse}", range_query(range));
        let (query, expected): (_, &[_]) = match (cursor, at) {
            (Some(cursor), _) => (format!("cursor={cursor}"), &[ErrorCode::TransactionTooOld]),
            (None, Some(at)) => (format!("{}&at={at}", first()), &[ErrorCode::HistoryGone]),
            (None, None) => (first(), &[]),
        };
        let path = format!("/v1/keys?{query}&limit={limit}");
        let start = self.log().start();
        let response = self.send::<Page>(get(&path), expected).await;
        let (page, _) =
            response.map_err(|failure| self.note_gone(failure, range, *at, Missing::Rows))?;
        let Page { items, cursor: next, version } = page;
        // Only an old listing may give up its search for the next key, and return an empty page.
        let is_stalled = next.is_some() && items.is_empty();
        if items.len() > *limit
            || (is_stalled && at.is_none())
            || !items.iter().all(|item| range.contains(item.key.as_bytes()))
            || !items.is_sorted_by(|a, b| if *reverse { a.key > b.key } else { a.key < b.key })
        {
            return Err(self.complain("response", format!("{path} of {range:?}: {items:?}")));
        }
        if is_stalled {
            let rest = Listing { range: range.clone(), cursor: next, ..*listing };
            return Box::pin(self.page(&rest)).await;
        }
        self.answered_at(*at, version, if cursor.is_some() { "old_cursor" } else { "old_listing" });
        let (mut covered, mut rest) = (range.clone(), range.clone());
        match items.last().filter(|_| next.is_some()).map(|item| &item.key) {
            Some(last) if *reverse => (covered.from, rest.to) = (last.clone(), Some(last.clone())),
            Some(last) => (covered.to, rest.from) = (Some(last.successor()), last.successor()),
            None => {}
        }
        let snapshot = Snapshot { range: covered, version, rows: rows(items) };
        let read = Event::Read { snapshot: snapshot.clone(), is_strict: at.is_none() };
        self.log().record(start, read);
        let next = next.map(|cursor| Listing {
            range: rest,
            at: Some(version),
            cursor: Some(cursor),
            ..*listing
        });
        Ok((snapshot, next))
    }

    /// Counts the keys of a range, at a version or else at the latest.
    pub(super) async fn count(&self, range: KeyRange, at: Option<Version>) {
        let query = at.map(|at| format!("&at={at}")).unwrap_or_default();
        let path = format!("/v1/keys?{}&count=true{query}", range_query(&range));
        let (start, expected) = (self.log().start(), at.map(|_| ErrorCode::HistoryGone));
        match self.send::<KeyCount>(get(&path), expected.as_slice()).await {
            Ok((counted, _)) => {
                self.answered_at(at, counted.version, "old_count");
                self.log().record(start, Event::Counted(range, counted));
            }
            Err(failure) => _ = self.note_gone(failure, &range, at, Missing::Rows),
        }
    }

    /// Waits for changes after a snapshot, and returns the snapshot with them applied.
    pub(super) async fn changes(
        &self,
        cache: &Snapshot,
        wait: Duration,
    ) -> Result<Snapshot, Failure> {
        let (range, after, wait) = (range_query(&cache.range), cache.version, wait.as_millis());
        let poll = async |form: &str| {
            let path = format!("/v1/keys?{range}&{form}&after={after}&wait={wait}ms");
            self.send::<RangeChanges>(get(&path), &[ErrorCode::HistoryGone]).await
        };
        let start = self.log().start();
        let mut response = poll("watch&previous=true").await;

        // The history may have the changes, and lack only their previous values or the keys of a range.
        let has_previous = !matches!(response, Err(Failure::Expected(_)));
        if !has_previous {
            response = poll("watch=ranges").await;
        }
        let (response, _) = response.map_err(|failure| {
            self.note_gone(failure, &cache.range, Some(after), Missing::Changes)
        })?;
        self.answered_at(Some(after), after, "old_watch");
        let (mut next, mut log) =
            (Snapshot { version: response.version, ..cache.clone() }, self.log());
        if !has_previous {
            let follows_clear = log.follows_clear(&cache.range, after);
            log.refuse(after, Missing::PreviousValue, follows_clear);
        }
        for change in &response.changes {
            log.count(if change.to.is_some() { "range_event" } else { "event" });
            next.apply(change);
        }
        log.record(start, Event::Changes { cache: cache.clone(), response, has_previous });
        Ok(next)
    }

    /// Waits until a key has another value than `seen`.
    pub(super) async fn watch(&self, key: &Key, seen: Option<&Value>, wait: Duration) {
        let query = seen.map_or("absent=true".to_owned(), |seen| format!("value={}", encode(seen)));
        let path = format!("{}/watch?{query}&wait={}ms", key_path(key), wait.as_millis());
        let start = self.log().start();
        let Ok((event, _)) = self.send::<WatchEvent>(get(&path), &[]).await else { return };
        if event.changed == (event.value.as_ref() == seen) {
            self.complain("watch", format!("{path}: {event:?}"));
        }
        let snapshot = Snapshot::of_key(key, event.version, event.value, event.fields);
        self.log().record(start, Event::Read { snapshot, is_strict: true });
    }

    pub(super) async fn renew(&self, lease: LeaseId) {
        let start = self.log().start();
        match self.lease_call::<LeaseAnswer>("PUT", lease, start).await {
            Ok(renewal) => self.log().record(start, Event::Renewed(lease, Some(renewal.version))),
            Err(Failure::Unknown) => self.log().record(start, Event::Renewed(lease, None)),
            Err(_) => {}
        }
    }

    pub(super) async fn show(&self, lease: LeaseId) {
        let start = self.log().start();
        if let Ok(status) = self.lease_call::<LeaseStatus>("GET", lease, start).await {
            self.log().record(start, Event::LeaseFound(lease, Some(status.keys)));
        }
    }

    pub(super) async fn revoke(&self, lease: LeaseId) {
        let start = self.log().start();
        let result = self.lease_call::<Nothing>("DELETE", lease, start).await;
        let mut log = self.log();
        // A 404 can follow the gateway's own attempt, if the response to that was lost.
        if !matches!(result, Err(Failure::Unavailable)) {
            log.record(start, Event::RevocationSent(lease));
        }
        if result.is_ok() {
            log.record(start, Event::LeaseFound(lease, None));
            log.record(start, Event::LeaseEnded(lease));
        }
    }

    async fn lease_call<T: DeserializeOwned>(
        &self,
        method: &str,
        lease: LeaseId,
        start: Start,
    ) -> Result<T, Failure> {
        let head = Request::builder().method(method).uri(format!("/v1/leases/{lease}"));
        let result = self.send((head, Bytes::new()), &[ErrorCode::NotFound]).await;

        // Only a renewal stops waiting for the keys of a closed lease (ADR 13), so its late 404 does not show that they are gone.
        let waited = self.log().start().time.saturating_sub(start.time);
        let may_have_keys = method == "PUT" && waited >= ENDED_LEASE_WAIT;
        if matches!(result, Err(Failure::Expected(_))) && !may_have_keys {
            self.log().record(start, Event::LeaseEnded(lease));
        }
        result.map(|(response, _)| response)
    }

    /// Checks that a response has the requested version, and counts it as `name` if only history could provide it.
    fn answered_at(&self, requested: Option<Version>, version: Version, name: &'static str) {
        let Some(requested) = requested else { return };
        if version != requested {
            self.complain("old read", format!("a read at {requested} returned version {version}"));
        }
        let mut log = self.log();
        if requested.plus(WINDOW) < log.latest {
            log.count(name);
        }
    }

    fn note_gone(
        &self,
        failure: Failure,
        range: &KeyRange,
        requested: Option<Version>,
        missing: Missing,
    ) -> Failure {
        if let (Failure::Expected(_), Some(version)) = (&failure, requested) {
            let mut log = self.log();
            let follows_clear = log.follows_clear(range, version);
            log.refuse(version, missing, follows_clear);
            log.count("history_gone");
        }
        failure
    }
}

fn get(path: &str) -> (Builder, Bytes) {
    (Request::get(path), Bytes::new())
}

fn encode(bytes: &impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), NON_ALPHANUMERIC).to_string()
}

fn key_path(key: &Key) -> String {
    format!("/v1/keys/{}", encode(key))
}

fn range_query(range: &KeyRange) -> String {
    match &range.to {
        Some(to) if *range != all_keys() => {
            format!("from={}&to={}", encode(&range.from), encode(to))
        }
        _ => format!("prefix={KEYS}"),
    }
}

fn idempotency_key(write: &Write) -> String {
    format!("model-{}", write.number)
}

fn post(path: &str, body: &Json) -> (Builder, Bytes) {
    (Request::post(path).header(header::CONTENT_TYPE, "application/json"), body.to_string().into())
}

fn single(write: &Write) -> (Builder, Bytes) {
    let put = |key, query: String, value: &Value| {
        (Request::put(format!("{}{query}", key_path(key))), value.0.clone())
    };
    let delete = |path: String| (Request::delete(path), Bytes::new());
    let (head, body) = match &write.mutations[0] {
        Mutation::Set(key, value) => put(key, String::new(), value),
        Mutation::SetWithTtl(key, value, ttl) => put(key, format!("?ttl={ttl}"), value),
        Mutation::SetWithLease(key, value, lease) => put(key, format!("?lease={lease}"), value),
        Mutation::Append(key, tail) => post(
            &format!("{}/atomic", key_path(key)),
            &json!({"op": "append_if_fits", "operand": tail}),
        ),
        Mutation::Clear(key) => delete(key_path(key)),
        Mutation::ClearRange(range) => delete(format!("/v1/keys?{}", range_query(range))),
        Mutation::Grant(ttl) => post("/v1/leases", &json!({"ttl": ttl})),
    };
    let head = match write.condition.as_ref().map(|(_, condition)| condition) {
        None => head,
        Some(Condition::Absent) => head.header(header::IF_NONE_MATCH, "*"),
        Some(Condition::Present) => head.header(header::IF_MATCH, "*"),
        Some(Condition::ModVersion(at)) => head.header(header::IF_MATCH, format!("\"{at}\"")),
        Some(Condition::Value(_)) => unreachable!("only transactions compare values"),
    };
    (head.header(IDEMPOTENCY_KEY, idempotency_key(write)), body)
}

fn transaction(write: &Write) -> (Builder, Bytes) {
    let checks = Vec::from_iter(write.condition.iter().map(|(key, condition)| match condition {
        Condition::Absent => json!({"key": key, "absent": true}),
        Condition::Present => json!({"key": key, "absent": false}),
        Condition::ModVersion(version) => json!({"key": key, "mod_version": version}),
        Condition::Value(value) => json!({"key": key, "value": value}),
    }));
    let mut mutations = Vec::from_iter(write.mutations.iter().map(|mutation| match mutation {
        Mutation::Set(key, value) => json!({"set": {"key": key, "value": value}}),
        Mutation::SetWithLease(key, value, lease) => {
            json!({"set": {"key": key, "value": value, "lease": lease}})
        }
        Mutation::Append(key, tail) => json!({"append_if_fits": {"key": key, "operand": tail}}),
        Mutation::Clear(key) => json!({"clear": {"key": key}}),
        Mutation::ClearRange(range) => json!({"clear_range": range}),
        Mutation::SetWithTtl(..) | Mutation::Grant(_) => {
            unreachable!("a transaction does not return the leases that it grants")
        }
    }));
    let mut body = json!({"checks": checks, "reads": write.read.as_slice()});
    if write.route == Route::Receipted {
        let key = format!("{RECEIPTS}{}", write.number);
        // A cluster with data of format level 4 needs the offset.
        let receipt = json!({"key": key, "value": "0123456789", "offset": 0});
        mutations.push(json!({"set_versionstamped_value": receipt}));
    } else {
        body["idempotency_id"] = idempotency_key(write).into();
    }
    body["mutations"] = mutations.into();
    post("/v1/transactions", &body)
}
