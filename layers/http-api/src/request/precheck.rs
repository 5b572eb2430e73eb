//! Permanent errors that can be reported while the cluster's users are unknown.

use plinth_access::errors::{failed, system_key};
use plinth_api::commit_proxy::StampPart;
use plinth_api::gateway::Action;
use plinth_data::ClientError;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Value};

use super::errors::ended;
use super::plan::Plan;
use super::session::SessionId;

/// Chooses the error for a request that cannot be authenticated yet, so that its caller does not retry in vain.
/// Passing the check grants nothing.
pub(crate) trait Precheck {
    /// Fails if no caller without a token could succeed with the request.
    fn precheck(&self) -> Result<(), Failure>;
}

/// A request that names no keys.
impl Precheck for () {
    fn precheck(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// The id of an interactive transaction.
impl Precheck for str {
    fn precheck(&self) -> Result<(), Failure> {
        SessionId::parse(self).map(drop).ok_or_else(ended)
    }
}

impl Precheck for Key {
    fn precheck(&self) -> Result<(), Failure> {
        KeyRange::single(self).precheck()
    }
}

impl Precheck for KeyRange {
    fn precheck(&self) -> Result<(), Failure> {
        if KeyRange::user_keys().covers(self) { Ok(()) } else { Err(system_key()) }
    }
}

impl Precheck for [KeyRange] {
    fn precheck(&self) -> Result<(), Failure> {
        self.iter().try_for_each(KeyRange::precheck)
    }
}

impl Precheck for Plan {
    fn precheck(&self) -> Result<(), Failure> {
        self.read_ranges().chain(self.write_ranges()).try_for_each(|range| range.precheck())?;
        for action in &self.actions {
            let (part, bytes, offset) = match action {
                Action::StampedKey(Key(bytes), offset, _) => (StampPart::Key, bytes, offset),
                Action::StampedTextKey(Key(bytes), offset, _) => {
                    (StampPart::TextKey, bytes, offset)
                }
                Action::StampedValue(_, Value(bytes), offset) => (StampPart::Value, bytes, offset),
                _ => continue,
            };
            if offset.saturating_add(part.width()) > bytes.len() {
                return Err(failed(ClientError::StampPlace));
            }
        }
        Ok(())
    }
}
