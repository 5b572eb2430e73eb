//! Forwards a watch stream, and ends it so that its watches resume in this cluster.
//!
//! A client resumes each watch after its last event, and the cluster has no history from before the
//! switch. So the stream first delivers every event up to etcd's last revision. It then tells each
//! quiet watch that it has reached that revision, because its last event may be older than the
//! follower's summary of changes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use plinth_etcd::{
    Encoding, Status, WatchAction, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use plinth_follow::{Client, Ending, EtcdStream, Upstream, status_of};
use plinth_system_config::Permission;
use plinth_types::KeyRange;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::needs::Needs;
use super::{Forwarding, Running, reopen};
use crate::call::{Call, Requests, Responses};
use crate::convert::etcd_key_range;
use crate::error::Error;
use crate::input::Input;
use crate::lock::queue::revision_of;
use crate::output::Output;

pub(super) const PATH: &str = "/etcdserverpb.Watch/Watch";

/// The id in a response that concerns the whole stream, or no watch.
const NO_WATCH: i64 = -1;
/// Further requests wait while etcd has yet to respond to this many.
const PENDING_CREATIONS: usize = 256;
/// The pause between two checks of the caller's rights.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// etcd ignores a request for progress while a watch is behind, so it is repeated after this pause.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The stream ends after this many such requests in a row without any response.
const PROGRESS_REQUESTS: u32 = 20;

/// Runs a watch stream at a gateway that does not know its cluster yet. If that turns out to follow
/// an etcd, the client reopens the stream. Its watches would otherwise be cancelled.
pub(super) async fn unless_forwarded(call: Call, running: Running) -> Result<Output, Error> {
    let mut messages = running.await?.into_stream();
    Ok(Output::Stream(Box::pin(async_stream::stream! {
        let follower = &call.server().gateway.observer.follower;
        let mut forwarding = std::pin::pin!(follower.until_forwarding());
        loop {
            let next = tokio::select! {
                biased;
                () = &mut forwarding => Some(Err(reopen())),
                next = messages.next() => next,
            };
            let Some(next) = next else { break };
            let is_last = next.is_err();
            yield next;
            if is_last {
                break;
            }
        }
    })))
}

impl Forwarding {
    pub(super) async fn watch(self, input: Input) -> Result<Output, Error> {
        let encoding = input.encoding;
        let mut requests = input.stream::<WatchRequest>();
        Ok(Output::Stream(Box::pin(async_stream::try_stream! {
            // etcd sends nothing, not even its headers, until a watch is created.
            let first = first_creation(&mut requests).await?;
            let mut messages = match first {
                Some(first) => self.begin(first, requests, encoding).await?,
                None => stream::empty().boxed(),
            };
            while let Some(message) = messages.next().await {
                yield message?;
            }
        })))
    }

    async fn begin(
        self,
        first: WatchCreateRequest,
        requests: Requests<WatchRequest>,
        encoding: Encoding,
    ) -> Result<Responses<Bytes>, Error> {
        let call = self.call.clone();
        let first = request(WatchAction::Create(first));
        if !self.upstream.is_serving().await? {
            let requests: Requests<WatchRequest> =
                stream::iter([Ok(first)]).chain(requests).boxed();
            let here = crate::watch::watch(call.clone(), requests).await?;
            return Ok(Output::stream(call, encoding, here).into_stream());
        }

        let mut watches = Watches::default();
        let first = watches.vet(&self, first).await?;
        let etcd = self.upstream.open(PATH, &first, false).await.map_err(status_of)?;
        let mut relay = Relay {
            forwarding: self,
            requests: Some(requests),
            etcd,
            watches,
            next_check: Instant::now() + CHECK_INTERVAL,
        };

        let responses: Responses<WatchResponse> = Box::pin(async_stream::try_stream! {
            let last = loop {
                match relay.next().await? {
                    Next::Response(response) => yield response,
                    Next::Switched(last) => break last,
                }
            };
            while let Some(response) = relay.next_before(last).await? {
                yield response;
            }
            for response in relay.farewells(last) {
                yield response;
            }
            Err(reopen())?;
        });
        Ok(Output::stream(call, encoding, responses).into_stream())
    }
}

async fn first_creation(
    requests: &mut Requests<WatchRequest>,
) -> Result<Option<WatchCreateRequest>, Error> {
    while let Some(request) = requests.next().await {
        if let Some(WatchAction::Create(create)) = request?.request {
            return Ok(Some(create));
        }
    }
    Ok(None)
}

const fn request(action: WatchAction) -> WatchRequest {
    WatchRequest { request: Some(action) }
}

struct OpenWatch {
    range: KeyRange,
    /// The first revision whose events it gets. It is 0 until etcd has chosen it.
    start: i64,
    /// The revision of its last event, or 0.
    delivered: i64,
    /// True if this gateway has cancelled it in etcd. For the client, it is still open.
    is_withdrawn: bool,
}

/// The watches of one stream.
#[derive(Default)]
struct Watches {
    /// Each watch that etcd has yet to create, or the reason for which it is refused here.
    requested: VecDeque<Result<OpenWatch, String>>,
    open: BTreeMap<i64, OpenWatch>,
}

impl Watches {
    /// Returns the request to send to etcd. A refused watch becomes one of an empty range, which etcd
    /// refuses too. That keeps the responses in the order of their requests.
    async fn vet(&mut self, to: &Forwarding, sent: WatchRequest) -> Result<WatchRequest, Error> {
        let Some(WatchAction::Create(create)) = &sent.request else { return Ok(sent) };
        let key: &[u8] = if create.key.is_empty() { b"\0" } else { &create.key };
        let range = etcd_key_range(key, &create.range_end);
        match to.admit(&Needs::reading(range.clone())).await {
            Ok(()) => {
                let start = create.start_revision;
                let watch = OpenWatch { range, start, delivered: 0, is_withdrawn: false };
                self.requested.push_back(Ok(watch));
                Ok(sent)
            }
            Err(error) if error.refusal().is_some() => {
                to.call.audit(&error);
                self.requested.push_back(Err(error.status().to_string()));
                let (key, range_end) = ("b".into(), "a".into());
                let empty = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
                Ok(request(WatchAction::Create(empty)))
            }
            Err(error) => Err(error),
        }
    }

    /// Notes a response of etcd, and gives a refused watch its reason.
    fn observe(&mut self, response: &mut WatchResponse) -> Result<(), Error> {
        // The follower's own token has expired. A new stream gets a new one.
        if response.canceled && Client::needs_login(&response.cancel_reason) {
            return Err(reopen());
        }

        if response.created {
            match self.requested.pop_front() {
                Some(Ok(mut watch)) if !response.canceled => {
                    if watch.start == 0 {
                        watch.start = revision_of(response.header.clone()) + 1;
                    }
                    self.open.insert(response.watch_id, watch);
                }
                Some(Err(reason)) => response.cancel_reason = reason,
                _ => {}
            }
        } else if response.canceled {
            self.open.remove(&response.watch_id);
        }

        if let Some(watch) = self.open.get_mut(&response.watch_id)
            && let Some(pair) = response.events.last().and_then(|event| event.kv.as_ref())
        {
            watch.delivered = pair.mod_revision;
        }
        Ok(())
    }
}

enum Next {
    Response(WatchResponse),
    /// The cluster has taken over at this revision.
    Switched(i64),
}

/// Connects a client's stream with etcd's.
struct Relay {
    forwarding: Forwarding,
    /// `None` once the client has ended its side.
    requests: Option<Requests<WatchRequest>>,
    etcd: EtcdStream,
    watches: Watches,
    next_check: Instant,
}

impl Relay {
    /// Passes requests on until there is something for the client.
    async fn next(&mut self) -> Result<Next, Error> {
        enum Step {
            Ended(Ending),
            Check,
            Request(Option<Result<WatchRequest, Error>>),
            Response(Result<Option<WatchResponse>, Status>),
        }

        loop {
            let requests = &mut self.requests;
            let next_request = async {
                match requests {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            let step = tokio::select! {
                biased;
                ending = self.forwarding.upstream.until_ended() => Step::Ended(ending),
                () = sleep_until(self.next_check) => Step::Check,
                request = next_request, if self.watches.requested.len() < PENDING_CREATIONS => Step::Request(request),
                response = self.etcd.next::<WatchResponse>() => Step::Response(response.map_err(status_of)),
            };

            match step {
                Step::Ended(Ending::Switched(last)) => return Ok(Next::Switched(last)),
                Step::Ended(Ending::Unconfirmed) => return Err(Upstream::unconfirmed().into()),
                Step::Check => self.check_rights().await?,
                Step::Request(None) => self.requests = None,
                Step::Request(Some(sent)) => {
                    let sent = self.watches.vet(&self.forwarding, sent?).await?;
                    self.etcd.send(&sent).map_err(status_of)?;
                }
                Step::Response(response) => {
                    return self.accept(response?.ok_or_else(reopen)?).map(Next::Response);
                }
            }
        }
    }

    fn accept(&mut self, mut response: WatchResponse) -> Result<WatchResponse, Error> {
        self.watches.observe(&mut response)?;
        self.forwarding.sign(&mut response.header);
        Ok(response)
    }

    /// Ends the stream if the caller has lost a right. Its client resumes, and each watch is checked again.
    async fn check_rights(&mut self) -> Result<(), Error> {
        self.next_check = Instant::now() + CHECK_INTERVAL;
        if self.watches.open.is_empty() {
            return Ok(());
        }
        self.forwarding.upstream.confirm_users().await?;
        let principal = self.forwarding.call.authenticate().await.map_err(|_| reopen())?.at_etcd();
        if principal.is_unrestricted() {
            return Ok(());
        }
        for watch in self.watches.open.values() {
            principal.may(Permission::Read, &watch.range).map_err(|_| reopen())?;
        }
        Ok(())
    }

    /// Returns etcd's next response, or `None` once every watch has all events up to revision `last`.
    async fn next_before(&mut self, last: i64) -> Result<Option<WatchResponse>, Error> {
        if self.watches.open.values().all(|watch| watch.start > last) {
            return Ok(None);
        }

        // A response that has already arrived needs no request.
        let (mut requests, mut next_request) = (0, Instant::now());
        while requests <= PROGRESS_REQUESTS {
            let Ok(response) = timeout_at(next_request, self.etcd.next::<WatchResponse>()).await
            else {
                self.request_progress(last)?;
                requests += 1;
                next_request = Instant::now() + PROGRESS_INTERVAL;
                continue;
            };
            let mut response = response.map_err(status_of)?.ok_or_else(reopen)?;
            if self.watches.open.get(&response.watch_id).is_some_and(|watch| watch.is_withdrawn) {
                continue;
            }
            let revision = revision_of(response.header.clone());

            // Later changes of etcd are not in this cluster.
            response
                .events
                .retain(|event| event.kv.as_ref().is_some_and(|it| it.mod_revision <= last));
            if response.watch_id == NO_WATCH && !response.created && revision >= last {
                // One that was already waiting may respond to the client, and precede a watch's creation.
                if requests == 0 {
                    continue;
                }
                return Ok(None);
            }
            if revision > last
                && response.events.is_empty()
                && !response.created
                && !response.canceled
            {
                continue;
            }
            if let Some(header) = &mut response.header {
                header.revision = revision.min(last);
            }
            return self.accept(response).map(Some);
        }
        Err(reopen())
    }

    /// Asks etcd for a notice of progress. etcd sends none while any watch of the stream begins after
    /// its revision, as one does that follows a recent list. So those watches are cancelled first.
    fn request_progress(&mut self, last: i64) -> Result<(), Error> {
        for (id, watch) in &mut self.watches.open {
            if watch.start > last && !watch.is_withdrawn {
                watch.is_withdrawn = true;
                let cancel = request(WatchAction::Cancel(WatchCancelRequest { watch_id: *id }));
                self.etcd.send(&cancel).map_err(status_of)?;
            }
        }
        let progress = request(WatchAction::Progress(WatchProgressRequest {}));
        Ok(self.etcd.send(&progress).map_err(status_of)?)
    }

    /// Returns a notice of progress for each watch that would otherwise resume before the last revision.
    fn farewells(&self, last: i64) -> Vec<WatchResponse> {
        let header = self.forwarding.call.header(last);
        let quiet = self
            .watches
            .open
            .iter()
            .filter(|(_, watch)| watch.delivered < last && watch.start <= last + 1);
        let notice = WatchResponse { header, ..WatchResponse::default() };
        quiet.map(|(id, _)| WatchResponse { watch_id: *id, ..notice.clone() }).collect()
    }
}
