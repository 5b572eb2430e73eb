//! Sends one large message in bounded memory (ADR 33).
//!
//! A message begins with its length, so its rows are measured first, and read again as fast as the client takes them.

use futures::TryStreamExt as _;
use plinth_api::leases::LeaseId;
use plinth_data::view::View;
use plinth_etcd::{Encoding, RangeEncoder, RangeSize, Response};
use plinth_types::{Key, KeyRange, Value, Version};

use super::overlay::Overlay;
use super::range_cursor::{Query, Source};
use super::range_parts::{End, Remainder, measure};
use crate::call::Call;
use crate::error::Error;
use crate::output::{Output, piece};

/// The rows that a response lacks, and the writes of its Txn that they must show.
pub(super) struct DeferredRows {
    /// The version of the Txn's commit, if it has written.
    committed: Option<Version>,
    actions: Vec<Action>,
    /// The size of each operation's rows.
    sizes: Vec<RangeSize>,
    /// The writes among `actions`.
    overlay: Overlay,
}

enum Action {
    Send(Box<Query>),
    Put(Key, Option<Value>, Option<LeaseId>),
    Delete(KeyRange),
}

impl DeferredRows {
    pub(super) fn new(committed: Option<Version>) -> DeferredRows {
        let overlay = Overlay::at(committed.unwrap_or_default());
        DeferredRows { committed, actions: Vec::new(), sizes: Vec::new(), overlay }
    }

    /// Adds the next Range, Put or DeleteRange, with its rows if it returns any. Returns true if a limit leaves out some.
    pub(super) async fn add_operation(
        &mut self,
        view: &View<'_>,
        query: Option<Query>,
    ) -> Result<bool, Error> {
        let (size, more) = match &query {
            Some(query) => measure(view, Source { query, overlay: &self.overlay }).await?,
            None => (RangeSize::default(), false),
        };

        self.sizes.push(size);
        self.actions
            .extend(query.filter(|_| !size.is_empty()).map(|it| Action::Send(Box::new(it))));
        Ok(more)
    }

    /// Shows a put to the later operations. Without a value, it keeps the stored one.
    pub(super) fn put(&mut self, key: Key, value: Option<Value>, lease: Option<LeaseId>) {
        self.overlay.put(key.clone(), value.clone(), lease);
        self.actions.push(Action::Put(key, value, lease));
    }

    /// Shows a delete to the later operations.
    pub(super) fn delete(&mut self, range: KeyRange) {
        self.overlay.delete(&range);
        self.actions.push(Action::Delete(range));
    }

    /// Sends the message in `response` with these rows.
    pub(super) fn send(
        self,
        call: &Call,
        encoding: Encoding,
        response: Response,
    ) -> Result<Output, Error> {
        let DeferredRows { committed, actions, sizes, .. } = self;
        let report = move |error: Error| error.after_commit(committed.is_some());
        let mut encoder = RangeEncoder::new(encoding, response, &sizes)
            .map_err(|status| report(status.into()))?;
        call.context().runtime().mark("gateway.etcd_range_in_pieces");
        call.forbid_pauses();

        let call = call.clone();
        let pieces = async_stream::try_stream! {
            let mut overlay = Overlay::at(committed.unwrap_or_default());
            for action in actions {
                match action {
                    Action::Put(key, value, lease) => overlay.put(key, value, lease),
                    Action::Delete(range) => overlay.delete(&range),
                    Action::Send(query) => {
                        let source = Source { query: &query, overlay: &overlay };
                        let mut remainder = Remainder::after(&query, &[]);
                        while !remainder.is_empty() {
                            let (kvs, memory) = remainder.next(&call, source, End::Eventually).await?;
                            if !kvs.is_empty() {
                                let encoded = encoder.rows(kvs)?;
                                yield piece(&call, encoded, memory);
                            }
                        }
                    }
                }
            }
            yield encoder.finish()?.into();
        };
        Ok(Output::Pieces(Box::pin(pieces.map_err(report))))
    }
}
