//! The binary forms in which a member of a team gives its rows and its history to a new copy.

use plinth_types::{Epoch, Tag, Value, ValueBytes, Version};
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

/// `POST /v1/packed_pages`.
pub const PACKED_PAGE: Endpoint<PageRequest, PackedResponse> =
    Endpoint::linked_post("/v1/packed_pages");

/// Asks a member for the changes just before a new copy's history.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HistoryRequest {
    /// The epoch of both storages.
    pub epoch: Epoch,
    /// The tag that was copied.
    pub tag: Tag,
    /// The version after which the copy has all changes. The member chooses how far back from there it goes.
    pub through: Version,
    /// Continues from the same member's previous response.
    #[schema(value_type = Option<ValueBytes>)]
    pub cursor: Option<Value>,
    /// The approximate maximum size of the response, in bytes.
    pub limit_bytes: u64,
}

/// `POST /v1/history_pages`.
pub const HISTORY_PAGE: Endpoint<HistoryRequest, PackedResponse> =
    Endpoint::linked_post("/v1/history_pages");
