//! Range, outside a Txn.

use std::time::Duration;

use plinth_client::{ClientError, Freshness, RowRead};
use plinth_etcd::{RangeRequest, RangeResponse, Status};
use plinth_types::{Key, KeyRange, Version};

use super::convert::{header, requested_version};
use super::overlay::Overlay;
use super::reader::{At, Reader};
use super::selection::Selection;
use super::validate::validate_range;
use crate::execute::budget::Reservation;
use crate::execute::engine::Scoped;
use crate::request::EtcdError;

/// How long a `serializable` read of one key tries to be strict before it accepts an old value.
const STRICT_TIME: Duration = Duration::from_secs(1);

impl Scoped<'_> {
    pub(crate) async fn etcd_range(
        &self,
        request: RangeRequest,
    ) -> Result<(RangeResponse, Reservation), EtcdError> {
        let range = validate_range(&request)?;
        if !range.is_empty() {
            self.authorize_read(&range)?;
        }
        let mut reader = Reader::new(self).await?;
        let revision = requested_version(request.revision);
        let latest = match range.as_single().filter(|_| revision.is_none()) {
            Some(key) => {
                let value_limit = if request.keys_only || request.count_only {
                    0
                } else {
                    reader.single_value_limit()
                };
                let RowRead { version, row } =
                    self.latest_row(key, request.serializable, value_limit).await?;
                reader.learn(key.clone(), row);
                version
            }
            None => self.read_version().await?,
        };
        let response = match revision {
            Some(version) => {
                Box::pin(self.past_range(&mut reader, &request, &range, version, latest)).await?
            }
            None => {
                reader
                    .select(
                        Selection::new(&request),
                        &range,
                        At::Recent(latest),
                        &Overlay::default(),
                    )
                    .await?
            }
        };
        Ok((RangeResponse { header: header(latest), ..response }, reader.finish()))
    }

    /// Reads at a revision that the client named, unless it is above `latest` or compacted.
    pub(super) async fn past_range(
        &self,
        reader: &mut Reader<'_>,
        request: &RangeRequest,
        range: &KeyRange,
        version: Version,
        latest: Version,
    ) -> Result<RangeResponse, EtcdError> {
        if version > latest {
            return Err(Status::FUTURE_REVISION.into());
        }
        if version < self.compaction_floor(latest).await? {
            return Err(Status::COMPACTED.into());
        }
        reader.select(Selection::new(request), range, At::Past(version), &Overlay::default()).await
    }

    /// A `serializable` read of etcd is only milliseconds behind, and clients rely on that. It is therefore strict
    /// unless the cluster cannot commit.
    async fn latest_row(
        &self,
        key: &Key,
        may_be_stale: bool,
        value_limit: u32,
    ) -> Result<RowRead, ClientError> {
        let (database, deadline) = (&self.engine.database, self.engine.deadline);
        let within = if may_be_stale { STRICT_TIME.min(deadline) } else { deadline };
        match database.get_row(key, Freshness::Strict, value_limit, within).await {
            Err(ClientError::Unavailable { .. }) if may_be_stale => {
                Box::pin(database.get_row(key, Freshness::Stale, value_limit, deadline)).await
            }
            read => read,
        }
    }
}
