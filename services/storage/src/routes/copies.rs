//! The endpoints from which a new copy gets its data.

use plinth_api::storage::{HistoryRequest, PackedResponse, PageRequest};
use plinth_service::Answer;

use crate::support::command::{Command, Handle};

/// `POST /v1/packed_pages`.
pub(super) async fn packed_page(handle: Handle, request: PageRequest) -> Answer<PackedResponse> {
    handle.answer(|reply| Command::Page(request, reply)).await
}

/// `POST /v1/history_pages`.
pub(super) async fn history_page(
    handle: Handle,
    request: HistoryRequest,
) -> Answer<PackedResponse> {
    handle.answer(|reply| Command::History(request, reply)).await
}
