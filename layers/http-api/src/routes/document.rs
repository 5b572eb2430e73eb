//! The parts of the OpenAPI document that cannot be derived from handlers.

use plinth_api::gateway::{CommitTransaction, KeyCount, KeyPage, Page, RangeChanges, WatchEvent};
use serde::Serialize;
use utoipa::openapi::path::{Operation, Parameter};
use utoipa::openapi::tag::Tag;
use utoipa::openapi::{ContentBuilder, HttpMethod, PathItem, Ref, RefOr, ResponseBuilder};
use utoipa::{PartialSchema as _, ToSchema as _};

use crate::execute::leased_keys::LeasePage;

const WATCH_PARAMETERS: [&str; 4] = ["wait", "value", "value_b64", "absent"];

/// The response to a range request.
#[derive(Serialize, utoipa::ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "it only stands in the document")]
pub(crate) enum Listed {
    /// A page of keys.
    Page(Page),
    /// The changes, for a watch.
    Changes(RangeChanges),
    /// A page of keys with leases, for `leases=true`.
    Leases(LeasePage),
    /// A page of keys without values, for `keys_only=true`.
    Keys(KeyPage),
    /// The number of keys, for `count=true`.
    Count(KeyCount),
}

/// Lists the tags that `/docs` shows first. The others follow in the order of their paths.
pub(super) fn order_tags(document: &mut utoipa::openapi::OpenApi) {
    document.tags = Some(["keys", "transactions", "leases", "cluster"].map(Tag::new).into());
}

/// Describes the optional body of a commit without `null`. The gateway refuses `null`, and clients that are generated
/// from such a schema cannot leave the body out.
pub(super) fn with_optional_commit_body(document: &mut utoipa::openapi::OpenApi) {
    let item = document.paths.paths.get_mut("/v1/transactions/{id}/commit");
    if let Some(RefOr::T(body)) = item.and_then(|it| it.post.as_mut()?.request_body.as_mut()) {
        let schema = Ref::from_schema_name(CommitTransaction::name());
        let content = ContentBuilder::new().schema(Some(schema)).build();
        body.content.insert("application/json".to_owned(), content.into());
    }
}

/// Gives `/atomic` and `/watch` their own paths. The router cannot match a suffix after a wildcard.
pub(super) fn with_suffixes(document: &mut utoipa::openapi::OpenApi) {
    let Some(item) = document.paths.paths.get_mut("/v1/keys/{*key}") else { return };
    let post = item.post.take();
    let watch = item.get.as_mut().map(split_watch);
    // No handler names it: the two forms of an answer share one.
    let schemas = &mut document.components.get_or_insert_default().schemas;
    schemas.insert(WatchEvent::name().into_owned(), WatchEvent::schema());
    for (suffix, method, operation) in
        [("atomic", HttpMethod::Post, post), ("watch", HttpMethod::Get, watch)]
    {
        if let Some(operation) = operation {
            let item = PathItem::new(method, operation);
            document.paths.paths.insert(format!("/v1/keys/{{key}}/{suffix}"), item);
        }
    }
}

/// Splits the watch operation, with its parameters, from the read that shares its route.
fn split_watch(get: &mut Operation) -> Operation {
    let mut watch = get.clone();
    let is_for_watch = |parameter: &RefOr<Parameter>| match parameter {
        RefOr::T(parameter) => WATCH_PARAMETERS.contains(&parameter.name.as_str()),
        RefOr::Ref(_) => false,
    };
    get.parameters.iter_mut().for_each(|all| all.retain(|parameter| !is_for_watch(parameter)));
    watch.parameters.iter_mut().for_each(|all| {
        all.retain(|parameter| match parameter {
            RefOr::T(parameter) => !["consistency", "as", "at"].contains(&parameter.name.as_str()),
            RefOr::Ref(_) => true,
        });
    });
    watch.operation_id = Some("watch_key".to_owned());
    watch.summary = Some(
        "Waits until a key's value differs from the given one. With `Accept: text/event-stream`, streams every later value."
            .to_owned(),
    );
    watch.description = None;
    let event = Ref::from_schema_name(WatchEvent::name());
    let json = ContentBuilder::new().schema(Some(event)).build();
    let text = ContentBuilder::new().schema(Some(String::schema())).build();
    let answer = ResponseBuilder::new()
        .description("The key's value, and whether it has changed")
        .content("application/json", json)
        .content("text/event-stream", text)
        .build();
    watch.responses.responses.insert("200".to_owned(), answer.into());
    watch.responses.responses.remove("404");
    watch.responses.responses.remove("412");
    watch
}
