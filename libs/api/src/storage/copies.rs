//! The binary forms in which a member of a team gives its rows and its history to a new copy.

use plinth_types::{Value, ValueBytes};
use serde::{Deserialize, Serialize};

use super::PageRequest;
use crate::Endpoint;

/// A response that only storages read. Its content can change without a new level of links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PackedResponse {
    /// The content, with its format and checksum.
    #[schema(value_type = ValueBytes)]
    pub record: Value,
}

/// `POST /v1/packed_pages`. Releases before format level 17 have only [`PAGE`](super::PAGE).
pub const PACKED_PAGE: Endpoint<PageRequest, PackedResponse> =
    Endpoint::linked_post("/v1/packed_pages");
