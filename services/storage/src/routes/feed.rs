//! The change feed of gateways.

use plinth_api::storage::{ChangesRequest, FilteredChangesRequest, RowChanges};
use plinth_service::Answer;

use crate::support::command::{Command, Handle};

/// `POST /v1/applied_changes`.
pub(super) async fn applied_changes(handle: Handle, request: ChangesRequest) -> Answer<RowChanges> {
    let request = ChangesRequest { is_prompt: true, ..request };
    handle.answer(|reply| Command::Changes(request, reply)).await
}

/// `POST /v1/filtered_changes`.
pub(super) async fn filtered_changes(
    handle: Handle,
    request: FilteredChangesRequest,
) -> Answer<RowChanges> {
    handle.answer(|reply| Command::FilteredChanges(request, reply)).await
}
