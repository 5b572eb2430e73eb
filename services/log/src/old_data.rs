//! Reads the log entries that were written below format level 13.

use plinth_api::log::TagMutations;
use plinth_store::record::{self, RecordError};
use plinth_types::{Epoch, Mutation, Tag, Version};

/// The format of an entry whose transactions all have the batch's version.
pub(crate) const SHARED_VERSION: u8 = 1;

/// The fields of an entry whose messages have the type `M`. Postcard encodes a struct like the
/// tuple of its fields.
pub(crate) type Fields<M> = (Epoch, Version, Version, Version, Vec<M>, Option<String>);

/// Reads an entry of the format [`SHARED_VERSION`].
pub(crate) fn open_shared(bytes: &[u8]) -> Result<Fields<TagMutations>, RecordError> {
    let (epoch, prev, version, known_committed, messages, trace): Fields<(Tag, Vec<Mutation>)> =
        record::open(SHARED_VERSION, bytes)?;
    let messages = messages.into_iter().map(|(tag, list)| TagMutations::new(tag, list)).collect();
    Ok((epoch, prev, version, known_committed, messages, trace))
}
