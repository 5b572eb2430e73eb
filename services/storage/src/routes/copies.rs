//! The endpoints from which a new copy gets its data.

use axum::extract::State;
use plinth_api::ErrorCode;
use plinth_api::storage::{HistoryRequest, PackedResponse, Page, PageRequest};
use plinth_service::{Answer, Failure, Json};

use crate::command::{Command, Handle};
use crate::copy::StoredPage;
use crate::refusal::Refusal;

/// Returns a part of what is on disk as `/v1/pages` does, with the rows in their stored form.
#[utoipa::path(post, path = "/v1/packed_pages", tag = "storage", request_body = PageRequest,
    responses((status = 200, body = PackedResponse)))]
pub(super) async fn packed_page(
    State(handle): State<Handle>,
    Json(request): Json<PageRequest>,
) -> Answer<PackedResponse> {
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

/// Returns a part of a tag's history, for a new copy of it.
#[utoipa::path(post, path = "/v1/history_pages", tag = "storage", request_body = HistoryRequest,
    responses((status = 200, body = PackedResponse)))]
pub(super) async fn history_page(
    State(handle): State<Handle>,
    Json(request): Json<HistoryRequest>,
) -> Answer<PackedResponse> {
    handle.answer(|reply| Command::History(request, reply)).await
}
