//! An API server's watch of a whole resource, which feeds its cache.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use plinth_etcd::{
    Event, EventType, WatchAction, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use plinth_grpc::Connection;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::contents::Contents;
use super::ledger::{Change, Ledger};
use super::link::{CALL_TIMEOUT, Link};
use super::tally::{Failure, Tally};

/// The API server's time between progress requests, while a list waits for its cache.
const PROGRESS_PERIOD: Duration = Duration::from_millis(100);
const RESUME_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Watch {
    pub(super) ledger: RefCell<Ledger>,
    /// True if events are to have the previous value.
    has_previous: bool,
    /// The revision up to which all events have arrived.
    reached: Sender<i64>,
    /// The highest revision for which a list has waited.
    wanted: Sender<i64>,
}

impl Watch {
    pub(super) fn new(has_previous: bool) -> Watch {
        Watch { has_previous, ..Watch::default() }
    }

    /// Notes a write, whose event must arrive.
    pub(super) fn acknowledged(&self, change: Change) {
        let previous = if self.has_previous { change.previous } else { 0 };
        self.ledger.borrow_mut().acknowledged(Change { previous, ..change });
    }

    /// Follows the changes after a revision, and resumes after any failure.
    pub(super) async fn follow(
        &self,
        after: i64,
        link: &Link,
        contents: &Contents,
        tally: &RefCell<Tally>,
    ) {
        self.advance(after);
        loop {
            let failure = match link.connection().await {
                Ok(connection) => {
                    let Err(failure) = self.stream(&connection, contents, tally).await;
                    link.failed(&connection, &failure).await;
                    failure
                }
                Err(failure) => failure,
            };
            tally.borrow_mut().failed(&failure);
            sleep(RESUME_DELAY).await;
        }
    }

    /// Waits until the watch has reached a revision, as a consistent read from the cache does.
    pub(super) async fn wait_for(&self, revision: i64) -> Result<(), Failure> {
        self.wanted.send_modify(|wanted| *wanted = revision.max(*wanted));
        let mut reached = self.reached.subscribe();
        let waiting = timeout(CALL_TIMEOUT, reached.wait_for(|reached| *reached >= revision));
        waiting.await.map(drop).map_err(|_| Failure::Timeout)
    }

    async fn stream(
        &self,
        connection: &Connection,
        contents: &Contents,
        tally: &RefCell<Tally>,
    ) -> Result<Infallible, Failure> {
        let all = contents.all();
        let create = WatchAction::Create(WatchCreateRequest {
            key: all.key,
            range_end: all.range_end,
            start_revision: self.reached() + 1,
            progress_notify: true,
            prev_kv: self.has_previous,
            ..WatchCreateRequest::default()
        });
        let request = WatchRequest { request: Some(create) };
        let mut responses = connection.stream("/etcdserverpb.Watch/Watch", &request).await?;

        let progress =
            WatchRequest { request: Some(WatchAction::Progress(WatchProgressRequest {})) };
        let mut next_request = Instant::now();
        loop {
            tokio::select! {
                response = responses.next() => {
                    self.receive(response?, contents, &mut tally.borrow_mut())?;
                }
                () = self.needs_progress(next_request) => {
                    responses.send(&progress)?;
                    next_request = Instant::now() + PROGRESS_PERIOD;
                }
            }
        }
    }

    /// Returns once a list is waiting, but not before `earliest`.
    async fn needs_progress(&self, earliest: Instant) {
        // The sender is in `self`, so the channel cannot close.
        drop(self.wanted.subscribe().wait_for(|wanted| *wanted > self.reached()).await);
        sleep_until(earliest).await;
    }

    fn receive(
        &self,
        response: WatchResponse,
        contents: &Contents,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        if response.canceled {
            // A quiet resource loses nothing by this. For any other, the ledger shows the missing events.
            self.advance(response.compact_revision - 1);
            let is_compacted = response.compact_revision > 0;
            let reason = if is_compacted { "compacted".to_owned() } else { response.cancel_reason };
            return Err(Failure::Cancelled(reason));
        }

        if response.events.is_empty() && !response.created {
            self.advance(response.header.unwrap_or_default().revision);
        }
        for event in response.events {
            if let Err(failure) = self.apply(event, contents, tally) {
                tally.failed(&failure);
            }
        }
        Ok(())
    }

    fn apply(&self, event: Event, contents: &Contents, tally: &mut Tally) -> Result<(), Failure> {
        let row = event.kv.unwrap_or_default();
        // Every write of the mix has its own revision.
        if row.mod_revision <= self.reached() {
            return Err(Failure::Wrong("an event that is repeated or out of order"));
        }
        self.advance(row.mod_revision);

        let is_deletion = event.kind == i32::from(EventType::Delete);
        self.ledger.borrow_mut().reported(Change {
            revision: row.mod_revision,
            id: Contents::id_of(&row.key)?,
            previous: event.prev_kv.as_ref().map_or(0, |previous| previous.mod_revision),
            is_deletion,
        });

        if let Some(previous) = &event.prev_kv {
            contents.verify(previous)?;
        }
        if !is_deletion {
            tally.events.push(contents.verify(&row)?.elapsed());
        }
        Ok(())
    }

    fn reached(&self) -> i64 {
        *self.reached.borrow()
    }

    fn advance(&self, revision: i64) {
        self.reached.send_modify(|reached| *reached = revision.max(*reached));
    }
}

#[cfg(test)]
mod tests {
    use plinth_etcd::{KeyValue, ResponseHeader};
    use plinth_runtime::Runtime;

    use super::*;
    use crate::kubernetes::contents::Filler;

    #[test]
    fn an_event_is_wrong_if_it_is_repeated_or_follows_a_later_progress_report() {
        let contents = Contents::new("pods", 1, 100, &Filler::new(&Runtime::real()));
        let event = |mod_revision| {
            let value = contents.value(1, Instant::now());
            let row = KeyValue { key: contents.key(1), value, mod_revision, ..KeyValue::default() };
            Event { kv: Some(row), ..Event::default() }
        };
        let watch = Watch::default();
        let mut tally = Tally::default();

        assert!(watch.apply(event(5), &contents, &mut tally).is_ok());
        assert!(matches!(watch.apply(event(5), &contents, &mut tally), Err(Failure::Wrong(_))));

        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        let progress = WatchResponse { header, ..WatchResponse::default() };
        watch.receive(progress, &contents, &mut tally).expect("not cancelled");
        assert!(matches!(watch.apply(event(8), &contents, &mut tally), Err(Failure::Wrong(_))));
        assert!(watch.apply(event(10), &contents, &mut tally).is_ok());
        assert_eq!(tally.events.len(), 2);
    }
}
