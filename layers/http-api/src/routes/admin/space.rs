//! The space that prefixes take.

use axum::response::{IntoResponse as _, Response};
use plinth_api::ErrorCode;
use plinth_api::space::{FolderQuery, SpaceUsage};
use plinth_service::{Fails as _, Failure, Json, NoBody, Routes};
use plinth_types::KeyRange;
use utoipa_axum::routes;

use crate::parse::Parsed;
use crate::request::ANSWER_BYTES;
use crate::respond;
use crate::routes::admission::Admitted;
use crate::routes::codes::READ;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new().user(routes!(space).fails(READ))
}

/// Returns the size of a prefix and of its largest folders. A small prefix is counted, and a large one is estimated
/// from samples. The caller needs the read grant for the prefix.
#[utoipa::path(get, path = "/v1/space", operation_id = "get_space", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, description = "The prefix to measure, percent-encoded. By default, all keys."),
        ("delimiter" = Option<String>, Query, description = "The 1 to 16 bytes that end a folder's name. By default, `/`."),
        ("tuples" = Option<bool>, Query, description = "With the delimiter `/`, each element of a tuple key ends a folder too."),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "The number of folders to return. By default, 20."),
    ),
    responses((status = 200, description = "The sizes of the prefix and its folders.", body = SpaceUsage)))]
async fn space(
    admitted: Admitted,
    Parsed(query): Parsed<FolderQuery>,
    _: NoBody,
) -> Result<Response, Failure> {
    let range = KeyRange::of_prefix(&query.prefix);
    let scoped = admitted.authenticate(&range).await?;

    let mut reservation = scoped.begin_read(ANSWER_BYTES).await?;
    let usage = Box::pin(scoped.space_usage(&query, reservation.time_left()));
    let usage = usage.await?;

    // Totals of zero would say that the prefix is empty.
    if let Some(gap) = usage.unmeasured.first().filter(|_| usage.keys == 0) {
        let detail = format!("the prefix cannot be measured now: {}", gap.reason);
        return Err(Failure::new(ErrorCode::NotReady, detail));
    }

    let folders = usage.folders.iter().map(|folder| &folder.prefix);
    let names = folders.chain(usage.largest_keys.iter().map(|it| &it.key));
    reservation.shrink_to(names.map(|name| name.0.len()).sum());
    Ok(respond::until_sent(reservation, Json(usage).into_response()))
}
