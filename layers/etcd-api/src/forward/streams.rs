//! Forwards renewals, and the streams that have one request. At the switch they continue in this
//! cluster, so their clients notice nothing.

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use plinth_etcd::{
    LeaderRequest, LeaderResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, Message,
    RangeRequest, RangeStreamResponse,
};
use plinth_follow::{Ending, EtcdStream, Outcome, Upstream, status_of};
use plinth_system_config::Permission;

use super::Forwarding;
use super::needs::{self, Needs};
use crate::call::{Effect, Requests, Responses};
use crate::error::Error;
use crate::input::{Input, Source};
use crate::lease;
use crate::output::{Output, Streamed as _};

/// The renewals of one stream that are in flight at a time.
const CONCURRENT_RENEWALS: usize = 64;

impl Forwarding {
    pub(super) async fn keep_alive(self, input: Input) -> Result<Output, Error> {
        let (call, encoding) = (self.call.clone(), input.encoding);
        let mut batches = input.stream::<LeaseKeepAliveRequest>().ready_chunks(CONCURRENT_RENEWALS);

        let responses: Responses<LeaseKeepAliveResponse> = Box::pin(async_stream::try_stream! {
            let mut left = Vec::new();
            while left.is_empty() {
                let Some(batch) = batches.next().await else { break };
                let mut renewals = Vec::new();
                for request in batch {
                    renewals.push(self.renew(request?));
                }
                for (request, response) in try_join_all(renewals).await? {
                    match response {
                        Some(response) => yield response,
                        None => left.push(Ok(request)),
                    }
                }
            }

            if !left.is_empty() {
                let requests: Requests<LeaseKeepAliveRequest> =
                    Box::pin(stream::iter(left).chain(batches.into_inner()));
                let mut responses = lease::keep_alive(self.call.clone(), requests).await?;
                while let Some(response) = responses.next().await {
                    yield response?;
                }
            }
        });
        Ok(Output::stream(call, encoding, responses))
    }

    /// Returns the request with etcd's response, or without one if this cluster must renew the lease.
    async fn renew(
        &self,
        request: LeaseKeepAliveRequest,
    ) -> Result<(LeaseKeepAliveRequest, Option<LeaseKeepAliveResponse>), Error> {
        let principal = self.call.admit_renewal(Effect::Read).await?.principal().at_etcd();
        let needs = Needs::of_lease(Permission::Write, request.id, Outcome::Renewed);
        needs.check(&principal, &self.upstream).await?;
        self.upstream.note_renewal(request.id);

        // etcd ends the stream after its only request, so this is as good as a unary call.
        let mut response: Option<LeaseKeepAliveResponse> =
            self.upstream.forward(self.grpc_path, &request, needs.outcome, |_| None).await?;
        if let Some(response) = &mut response {
            self.sign(&mut response.header);
        }
        Ok((request, response))
    }

    pub(super) async fn range_stream(self, input: Input) -> Result<Output, Error> {
        let (encoding, received) = (input.encoding, input.received.clone());
        let request: RangeRequest = input.first().await?;
        let needs = needs::range(&self.call, &request);
        let Some((mut etcd, first)) = self.open::<RangeStreamResponse>(&request, &needs).await?
        else {
            let body = Source::Decoded(Some(Bytes::from(encoding.encode(&request))));
            return (self.run_here)(self.call, Input { encoding, body, received }).await;
        };

        // All parts have the revision of the first, so a switch does not concern them.
        let call = self.call.clone();
        let parts: Responses<RangeStreamResponse> = Box::pin(async_stream::try_stream! {
            let mut next = Some(first);
            while let Some(mut part) = next {
                if let Some(range) = part.range_response.as_mut().filter(|it| it.header.is_some()) {
                    self.sign(&mut range.header);
                }
                yield part;
                next = etcd.next().await.map_err(status_of)?;
            }
        });
        Ok(Output::Stream(parts.encoded(call, encoding)))
    }

    /// After the switch, the client hears of the current leader once more.
    pub(super) async fn observe(self, input: Input) -> Result<Output, Error> {
        let (encoding, received) = (input.encoding, input.received.clone());
        let request: LeaderRequest = input.first().await?;
        let needs = needs::leader(&self.call, &request);
        let body = Source::Decoded(Some(Bytes::from(encoding.encode(&request))));

        let this = self.clone();
        let leaders: Responses<LeaderResponse> = Box::pin(async_stream::try_stream! {
            if let Some((mut etcd, first)) = this.open::<LeaderResponse>(&request, &needs).await? {
                let mut next = Some(first);
                while let Some(mut leader) = next {
                    this.sign(&mut leader.header);
                    yield leader;
                    next = this.next_leader(&mut etcd, &needs).await?;
                }
            }
        });

        let mut leaders = Output::stream(self.call.clone(), encoding, leaders).into_stream();
        Ok(Output::Stream(Box::pin(async_stream::try_stream! {
            while let Some(leader) = leaders.next().await {
                yield leader?;
            }
            let here = (self.run_here)(self.call, Input { encoding, body, received }).await?;
            let mut leaders = here.into_stream();
            while let Some(leader) = leaders.next().await {
                yield leader?;
            }
        })))
    }

    /// Returns `None` once this cluster serves.
    async fn next_leader(
        &self,
        etcd: &mut EtcdStream,
        needs: &Needs,
    ) -> Result<Option<LeaderResponse>, Error> {
        let leader = tokio::select! {
            biased;
            ending = self.upstream.until_ended() => return unless_unconfirmed(ending),
            leader = etcd.next::<LeaderResponse>() => leader.map_err(status_of)?,
        };
        needs.check(&self.call.authenticate().await?.at_etcd(), &self.upstream).await?;
        leader.map(Some).ok_or_else(super::reopen)
    }

    /// Opens a stream that only reads, and confirms its first message. Returns `None` if the call
    /// must run in this cluster instead.
    async fn open<Response: Message>(
        &self,
        request: &impl Message,
        needs: &Needs,
    ) -> Result<Option<(EtcdStream, Response)>, Error> {
        self.admit(needs).await?;
        if !self.upstream.is_serving().await? {
            return Ok(None);
        }

        let opening = async {
            let mut etcd = self.upstream.open(self.grpc_path, request, true).await?;
            let first = etcd.next::<Response>().await;
            first.map(|first| (etcd, first))
        };
        let opened = tokio::select! {
            biased;
            ending = self.upstream.until_ended() => return unless_unconfirmed(ending),
            opened = opening => opened,
        };
        if !self.upstream.confirm_read().await? {
            return Ok(None);
        }
        let (etcd, first) = opened.map_err(status_of)?;
        Ok(Some((etcd, first.ok_or_else(super::reopen)?)))
    }
}

fn unless_unconfirmed<T>(ending: Ending) -> Result<Option<T>, Error> {
    match ending {
        Ending::Switched(_) => Ok(None),
        Ending::Unconfirmed => Err(Upstream::unconfirmed().into()),
    }
}
