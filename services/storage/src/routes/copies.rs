//! The endpoints from which a new copy gets its data.

use plinth_api::ErrorCode;
use plinth_api::storage::{HistoryRequest, PackedResponse, Page, PageRequest};
use plinth_service::{Answer, Failure};

use crate::command::{Command, Handle};
use crate::copy::StoredPage;
use crate::refusal::Refusal;

/// `POST /v1/packed_pages`.
pub(super) async fn packed_page(handle: Handle, request: PageRequest) -> Answer<PackedResponse> {
    handle.answer(|reply| Command::Page(request, reply)).await
}

/// Returns a page in the form that earlier releases read.
pub(super) async fn json_page(handle: &Handle, request: PageRequest) -> Result<Page, Failure> {
    let with_rows = request.with_rows;
    let packed = handle.ask(|reply| Command::Page(request, reply)).await?;
    let page = StoredPage::unpack(&packed.record.0).map_err(|fault| {
        Failure::new(ErrorCode::Damaged, format!("cannot convert the page: {fault}"))
    })?;
    Ok(page.into_json(with_rows).map_err(Refusal::from)?)
}

/// `POST /v1/history_pages`.
pub(super) async fn history_page(
    handle: Handle,
    request: HistoryRequest,
) -> Answer<PackedResponse> {
    handle.answer(|reply| Command::History(request, reply)).await
}
