//! A small etcd: keys with their history, leases that never expire, compaction, and the alarm CORRUPT.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use plinth_etcd::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AuthStatusResponse, Encoding, Event,
    EventType, KeyValue, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, Message, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, Status, StatusResponse, WatchAction, WatchRequest, WatchResponse,
};
use plinth_runtime::{Listener, Stream};
use tokio::time::sleep;

/// A Put with a value is applied only after this time, as if the network had held it.
const DELAY: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// The state of the model, which its owner may change at any time.
#[derive(Default)]
pub struct Etcd {
    /// The event of each revision from 2 on.
    history: RefCell<Vec<Event>>,
    /// The oldest revision that can be read.
    pub compacted: Cell<i64>,
    /// The TTLs, by id.
    pub leases: RefCell<BTreeMap<i64, i64>>,
    /// The members that have the alarm.
    pub alarms: RefCell<BTreeSet<u64>>,
    /// While this is true, every connection is closed.
    pub is_down: Cell<bool>,
    /// The revision of the users.
    pub auth_revision: Cell<u64>,
    /// True while the users cannot be listed.
    pub hides_users: Cell<bool>,
    /// While this is true, requests to raise an alarm get no response, and only enter `held_alarms`.
    pub holds_alarms: Cell<bool>,
    /// The members of those requests.
    pub held_alarms: RefCell<BTreeSet<u64>>,
}

fn decode<T: Message>(body: Bytes) -> Result<T, Status> {
    Ok(Encoding::Grpc.decode::<T>(body)?.message)
}

fn encode(message: &impl Message) -> Result<Bytes, Status> {
    Ok(Encoding::Grpc.encode(message).into())
}

impl Etcd {
    /// Returns the latest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.history.borrow().len() as i64 + 1
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 7, revision: self.revision(), ..Default::default() })
    }

    /// Creates or deletes a key. No key is written twice.
    pub fn change(&self, kind: EventType, key: Bytes, lease: i64) {
        let revision = self.revision() + 1;
        let pair = KeyValue {
            key,
            lease,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: Bytes::new(),
        };
        self.history.borrow_mut().push(Event { kind: kind.into(), kv: Some(pair), prev_kv: None });
    }

    /// Returns to the previous revision, as a restore from a snapshot does.
    pub fn undo(&self) {
        self.history.borrow_mut().pop();
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        let mut response = RangeResponse { header: self.header(), ..RangeResponse::default() };
        if request.count_only {
            return Ok(response);
        }
        if request.revision < self.compacted.get() {
            return Err(Status::COMPACTED);
        }

        let mut keys = BTreeMap::new();
        for event in &self.history.borrow()[..request.revision as usize - 1] {
            let pair = event.kv.clone().unwrap_or_default();
            match event.kind() {
                EventType::Put => keys.insert(pair.key.clone(), pair),
                EventType::Delete => keys.remove(&pair.key),
            };
        }
        let selected = keys.split_off(&request.key);
        response.count = selected.len() as i64;
        response.more = response.count > request.limit;
        response.kvs = selected.into_values().take(request.limit as usize).collect();
        Ok(response)
    }

    fn alarm(&self, request: &AlarmRequest) -> AlarmResponse {
        let mut members = self.alarms.borrow_mut();
        match request.action() {
            AlarmAction::Get => false,
            AlarmAction::Activate => members.insert(request.member_id),
            AlarmAction::Deactivate => members.remove(&request.member_id),
        };
        let alarm = |member: &u64| AlarmMember { member_id: *member, alarm: request.alarm };
        AlarmResponse { header: self.header(), alarms: members.iter().map(alarm).collect() }
    }

    async fn unary(&self, method: &str, body: Bytes) -> Result<Bytes, Status> {
        match method {
            "Range" => encode(&self.range(&decode(body)?)?),
            "Put" => {
                let put: PutRequest = decode(body)?;
                if !put.value.is_empty() {
                    sleep(DELAY).await;
                }
                if !self.alarms.borrow().is_empty() {
                    return Err(Status::CORRUPT);
                }
                self.change(EventType::Put, put.key, put.lease);
                let response = PutResponse { header: self.header(), prev_kv: None };
                sleep(POLL).await;
                encode(&response)
            }
            "Alarm" => {
                let request: AlarmRequest = decode(body)?;
                if request.action() == AlarmAction::Activate && self.holds_alarms.get() {
                    self.held_alarms.borrow_mut().insert(request.member_id);
                    std::future::pending::<()>().await;
                }

                // The pause lets a fault fall between the fence and the opening.
                let response = self.alarm(&request);
                if request.action() == AlarmAction::Activate {
                    sleep(100 * POLL).await;
                }
                encode(&response)
            }
            "LeaseLeases" => {
                let leases = self.leases.borrow().keys().map(|&id| LeaseStatus { id }).collect();
                encode(&LeaseLeasesResponse { header: self.header(), leases })
            }
            "LeaseTimeToLive" => {
                let LeaseTimeToLiveRequest { id, .. } = decode(body)?;
                let granted_ttl = self.leases.borrow().get(&id).copied().unwrap_or(0);
                encode(&LeaseTimeToLiveResponse { id, granted_ttl, ..Default::default() })
            }
            "Status" => encode(&StatusResponse { version: "3.5.30".into(), ..Default::default() }),
            "AuthStatus" => {
                let auth_revision = self.auth_revision.get();
                encode(&AuthStatusResponse { auth_revision, ..Default::default() })
            }
            "UserList" if self.hides_users.get() => Err(Status::TIMEOUT),
            // The empty message says that there are no users.
            "UserList" | "RoleList" => encode(&AuthStatusResponse::default()),
            other => panic!("the model has no {other}"),
        }
    }

    async fn call(
        &self,
        request: Request<RecvStream>,
        mut responder: SendResponse<Bytes>,
    ) -> anyhow::Result<()> {
        let (head, mut requests) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default();
        let body = requests.data().await.context("no request")??;
        requests.flow_control().release_capacity(body.len())?;
        let mut responses = responder.send_response(Response::new(()), false)?;

        if method == "Watch" {
            let Some(WatchAction::Create(create)) = decode::<WatchRequest>(body)?.request else {
                panic!("the first request creates no watch");
            };
            let mut next = create.start_revision.max(2);
            let mut response = WatchResponse { created: true, ..WatchResponse::default() };
            if create.start_revision < self.compacted.get() {
                (response.canceled, response.compact_revision) = (true, self.compacted.get());
            }
            loop {
                responses.send_data(encode(&response)?, false)?;
                while response.canceled || next > self.revision() {
                    sleep(POLL).await;
                }
                let events = self.history.borrow()[next as usize - 2..].to_vec();
                next = self.revision() + 1;
                response = WatchResponse { header: self.header(), events, ..Default::default() };
            }
        }

        let mut trailers = HeaderMap::new();
        match self.unary(method, body).await {
            Ok(message) => {
                responses.send_data(message, false)?;
                trailers.insert("grpc-status", 0.into());
            }
            Err(status) => {
                trailers.insert("grpc-status", (status.code as i32).into());
                trailers.insert("grpc-message", status.message.parse()?);
            }
        }
        Ok(responses.send_trailers(trailers)?)
    }

    async fn connection(&self, stream: Stream) -> anyhow::Result<()> {
        let mut connection = h2::server::handshake(stream).await?;
        let mut calls = FuturesUnordered::new();
        while !self.is_down.get() {
            tokio::select! {
                biased;
                Some(_) = calls.next() => {}
                accepted = connection.accept() => {
                    let (request, responder) = accepted.context("the connection has ended")??;
                    calls.push(self.call(request, responder));
                }
                () = sleep(10 * POLL) => {}
            }
        }
        Ok(())
    }

    /// Serves until it is dropped.
    pub async fn serve(&self, mut listener: Listener) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(_) = connections.next() => {}
                accepted = listener.accept() => {
                    connections.extend(accepted.ok().map(|(stream, _)| self.connection(stream)));
                }
            }
        }
    }
}
