//! Sends requests over etcd's JSON transport, and records their responses.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use plinth_api::gateway::TransactionAnswer;
use plinth_etcd::{
    Code, LeaseGrantRequest, LeaseGrantResponse, RangeRequest, RangeResponse, Status, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchResponse,
};
use plinth_types::{Key, Value, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::{anomaly, revision};
use super::{Body, EtcdModel, Floor, Outcome, RECEIPTS, Read, SUCCESS, Watch, Write};
use crate::model::Missing;
use crate::users::Lost;

pub(super) enum Failure {
    /// The request was refused with the error that its caller expects.
    Expected,
    /// The request had no effect.
    Refused,
    /// The request may have had an effect, or may still have one.
    Unknown,
}

#[derive(Deserialize)]
struct ErrorBody {
    code: i32,
    message: String,
}

/// A line of a stream. The last one is an error, because the stream ends at its time limit.
#[derive(Deserialize)]
struct Line {
    result: Option<WatchResponse>,
}

/// Returns true if a write deletes a range, and may have committed after a revision.
fn may_clear_after(write: &Write, after: i64) -> bool {
    let Body::Txn(txn) = &write.body else { return false };
    let is_later = match &write.outcome {
        Outcome::Txn(response) => revision(response.header.as_ref()) > after,
        outcome => matches!(outcome, Outcome::Unknown),
    };

    // The clients delete ranges only directly in this branch.
    let mut requests = txn.success.iter().flat_map(|it| &it.request);
    is_later
        && requests.any(
            |it| matches!(it, plinth_etcd::Request::DeleteRange(it) if !it.range_end.is_empty()),
        )
}

impl EtcdModel {
    /// Returns what any client has seen.
    pub(super) fn floor(&self) -> Floor {
        Floor { version: self.latest_version(), revision: self.record().revision }
    }

    /// Returns the highest version that any client has seen. Unlike [`EtcdModel::floor`], this does not lock the record.
    pub(super) fn latest_version(&self) -> i64 {
        self.model.log().latest.0 as i64
    }

    fn see(&self, revision: i64) {
        let highest = self.record().revision.max(revision);
        self.record().revision = highest;

        let mut log = self.model.log();
        log.latest = log.latest.max(Version(revision as u64));
    }

    pub(super) fn count(&self, name: &'static str) {
        self.model.log().count(name);
    }

    fn complain(&self, seen: String) -> Failure {
        self.model.log().complaints.push(anomaly("error", seen));
        Failure::Unknown
    }

    /// No client compacts, so a fault must explain a compacted revision. A watch counts as a read, since it is also
    /// cancelled if a storage has not kept a previous value.
    fn note_compacted(&self, revision: i64) {
        let follows_clear = self.record().writes.iter().any(|it| may_clear_after(it, revision));
        self.model.log().refuse(Version(revision as u64), Missing::Rows, follows_clear);
    }

    async fn post(
        &self,
        path: &str,
        body: String,
        limit: Option<Duration>,
        expected: Option<&Status>,
    ) -> Result<Bytes, Failure> {
        let mut head =
            Request::post(format!("/v3/{path}")).header(header::CONTENT_TYPE, "application/json");
        if let Some(limit) = limit {
            head = head.header("grpc-timeout", format!("{}m", limit.as_millis()));
        }
        let request =
            head.body(body.clone().into()).map_err(|error| self.complain(error.to_string()))?;
        let response = match self.world.send(self.model.below(self.world.gateways()), request).await
        {
            Ok(response) if response.status().is_success() => return Ok(response.into_body()),
            Ok(response) => response.into_body(),
            Err(Lost::NotSent(_)) => return Err(Failure::Refused),
            Err(Lost::Unanswered(_)) => return Err(Failure::Unknown),
        };
        let ErrorBody { code, message } = self.parse(&response)?;
        Err(match Code::from_i32(code) {
            code if expected.is_some_and(|it| it.code == code && it.message == message) => {
                Failure::Expected
            }
            Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss => Failure::Unknown,
            // Overload, a full disk, or another state in which the cluster refuses requests.
            Code::ResourceExhausted | Code::FailedPrecondition => Failure::Refused,
            _ => self.complain(format!("{path} {body}: {message}")),
        })
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, Failure> {
        serde_json::from_slice(body)
            .map_err(|error| self.complain(format!("{error} in {}", body.escape_ascii())))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        expected: Option<&Status>,
    ) -> Result<T, Failure> {
        self.parse(&self.post(path, json!(request).to_string(), None, expected).await?)
    }

    /// Reads without recording the response.
    pub(super) async fn list(&self, request: &RangeRequest) -> Result<RangeResponse, Failure> {
        self.call("kv/range", request, (request.revision > 0).then_some(&Status::COMPACTED)).await
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Option<RangeResponse> {
        let floor = self.floor();
        let result = self.list(&request).await;
        if let Err(Failure::Expected) = result {
            self.note_compacted(request.revision);
        }
        let response = result.ok()?;
        self.see(revision(response.header.as_ref()));
        self.record().reads.push(Read { floor, request, response: response.clone() });
        Some(response)
    }

    /// Records a write as unknown, and returns its number. `body` gets that number.
    fn begin_write(&self, body: impl FnOnce(usize) -> Body) -> (usize, Body) {
        let (floor, mut record) = (self.floor(), self.record());
        let number = record.writes.len();
        let body = body(number);
        record.writes.push(Write { floor, body: body.clone(), outcome: Outcome::Unknown });
        (number, body)
    }

    pub(super) async fn write(&self, body: impl FnOnce(usize) -> Body) {
        let (number, body) = self.begin_write(body);
        let result = match body {
            Body::Txn(txn) => self.txn(&txn).await,
            Body::Native(changes) => self.native(number, changes).await,
        };
        self.record().writes[number].outcome = match result {
            Ok(outcome) => outcome,
            Err(Failure::Expected | Failure::Refused) => Outcome::Refused,
            Err(Failure::Unknown) => Outcome::Unknown,
        };
    }

    async fn txn(&self, request: &TxnRequest) -> Result<Outcome, Failure> {
        // A put with `ignore_value` or `ignore_lease` may find no key.
        let response: TxnResponse =
            self.call("kv/txn", request, Some(&Status::KEY_NOT_FOUND)).await?;
        self.see(revision(response.header.as_ref()));
        self.count(if response.succeeded { "etcd_commit" } else { "etcd_failed_compare" });
        Ok(Outcome::Txn(response))
    }

    async fn native(
        &self,
        number: usize,
        mut changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<Outcome, Failure> {
        changes.push((format!("{RECEIPTS}{number}").into(), Some(SUCCESS.into())));
        let mutations = Vec::from_iter(changes.into_iter().map(|(key, value)| match value {
            Some(value) => json!({"set": {"key": Key(key), "value": Value(value)}}),
            None => json!({"clear": {"key": Key(key)}}),
        }));
        let head =
            Request::post("/v1/transactions").header(header::CONTENT_TYPE, "application/json");
        let body = json!({"mutations": mutations}).to_string().into();
        let sent = self.model.send::<TransactionAnswer>((head, body), &[]).await;
        let revision = sent.map_err(|_| Failure::Unknown)?.0.version.0 as i64;
        self.see(revision);
        Ok(Outcome::Native { revision })
    }

    /// Returns true if the lease exists afterwards.
    pub(super) async fn grant(&self, id: i64, ttl: i64) -> bool {
        let request = LeaseGrantRequest { id, ttl };
        let result = self
            .call::<LeaseGrantResponse>("lease/grant", &request, Some(&Status::LEASE_EXISTS))
            .await;
        matches!(result, Ok(_) | Err(Failure::Expected))
    }

    /// Watches for some time, after requesting progress. Returns the revision to resume after, or `None` if the watch was
    /// cancelled.
    pub(super) async fn watch(&self, request: WatchCreateRequest, limit: Duration) -> Option<i64> {
        let body =
            format!("{}\n{}", json!({"create_request": request}), json!({"progress_request": {}}));
        let lines = self.post("watch", body, Some(limit), None).await.unwrap_or_default();
        let lines = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let messages: Vec<WatchResponse> =
            lines.filter_map(|line| self.parse::<Line>(line).ok()?.result).collect();
        let mut position = Some(request.start_revision - 1);
        for message in messages.iter().filter(|message| !message.created || message.canceled) {
            if message.canceled {
                match position.take() {
                    // `compact_revision` is the oldest start that can be served, so the start before it is refused too.
                    Some(revision) if message.compact_revision > revision + 1 => {
                        self.note_compacted(message.compact_revision - 2)
                    }
                    _ => _ = self.complain(format!("{request:?} got {message:?}")),
                }
                break;
            }
            let last = message.events.last().and_then(|event| event.kv.as_ref());
            self.count(if last.is_some() { "etcd_event" } else { "etcd_progress" });
            if last.is_none() {
                self.see(revision(message.header.as_ref()));
            }
            position = position
                .max(Some(last.map_or(revision(message.header.as_ref()), |kv| kv.mod_revision)));
        }
        self.record().watches.push(Watch { request, messages });
        position
    }
}
