//! What the handlers share, and the routes together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use plinth_api::gateway::WatchEvent;
use plinth_client::{Database, LeaseExpiry};
use plinth_service::{Context, Failure, Routes, SharedRoutes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use utoipa::openapi::{HttpMethod, PathItem};
use utoipa::{PartialSchema as _, ToSchema as _};

use crate::feed::Feed;
use crate::response_budget::{Reservation, ResponseBudget};
use crate::sessions::{Bounds, Sessions};
use crate::stored::count_stored;
use crate::users::{self, Users};
use crate::{
    Config, cluster, interactive, issuers, leases, members, nodes, page, transactions, values,
    watches,
};

/// What the handlers share.
#[derive(Clone)]
pub(crate) struct Gateway(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) context: Context,
    pub(crate) database: Database,
    pub(crate) config: Config,
    expiry: LeaseExpiry,
    feed: Feed,
    sessions: Sessions,
    users: Arc<Users>,
    places: Arc<Semaphore>,
    watch_places: Arc<Semaphore>,
    answers: ResponseBudget,
    /// Apart, so that two gateways that pass requests on to each other don't wait for each other.
    forwarded: ResponseBudget,
}

impl Gateway {
    pub(crate) fn new(
        context: Context,
        database: Database,
        expiry: LeaseExpiry,
        config: Config,
    ) -> Gateway {
        let feed = Feed::start(context.scope(), database.clone());
        let places = Arc::new(Semaphore::new(config.requests));
        let watch_places = Arc::new(Semaphore::new(config.watches));
        let sessions = Sessions::new(Bounds {
            transactions: config.transactions,
            bytes: config.transaction_bytes,
        });
        let (answers, forwarded) =
            (ResponseBudget::new(config.answer_bytes), ResponseBudget::new(config.answer_bytes));
        Gateway(Arc::new(Inner {
            context,
            database,
            config,
            expiry,
            feed,
            sessions,
            users: Arc::default(),
            places,
            watch_places,
            answers,
            forwarded,
        }))
    }

    /// The same, for what must not keep it.
    pub(crate) fn downgrade(&self) -> Weak<Inner> {
        Arc::downgrade(&self.0)
    }

    /// The gateway, as long as it lives.
    pub(crate) fn upgrade(inner: &Weak<Inner>) -> Option<Gateway> {
        inner.upgrade().map(Gateway)
    }

    pub(crate) fn context(&self) -> &Context {
        &self.0.context
    }

    pub(crate) fn database(&self) -> &Database {
        &self.0.database
    }

    /// What is to know of leases that are granted here.
    pub(crate) fn expiry(&self) -> &LeaseExpiry {
        &self.0.expiry
    }

    /// The users, as they are known here.
    pub(crate) fn users(&self) -> &Users {
        &self.0.users
    }

    /// Takes users' tokens, and follows how much users store.
    pub(crate) fn know_users(&self) {
        let (users, database) = (Arc::clone(&self.0.users), self.0.database.clone());
        count_stored(self.context().scope(), database.clone(), Arc::clone(&users));
        self.context().know_users(move |token| users.find(&database, token));
    }

    /// What follows ranges of keys.
    pub(crate) fn feed(&self) -> &Feed {
        &self.0.feed
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.0.config.deadline
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.0.sessions
    }

    /// A place among the requests for data that are under way; none if there are too many.
    pub(crate) fn place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.places).try_acquire_owned().ok()
    }

    /// Room for an answer of so many bytes of keys and values at most.
    pub(crate) async fn budget(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.0.answers.take(bytes, self.deadline()).await
    }

    /// Room for an answer that another gateway gives.
    pub(crate) async fn room_to_forward(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.0.forwarded.take(bytes, self.deadline()).await
    }

    /// A place among the watches that wait.
    pub(crate) fn watch_place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.watch_places).try_acquire_owned().ok()
    }
}

/// The routes of the public API.
pub(crate) static ROUTES: SharedRoutes<Gateway> = SharedRoutes::new(routes);

fn routes() -> Routes<Gateway> {
    let description = "The public API: keys, transactions, and the state of the cluster.";
    Routes::new()
        .describe("Plinth gateway", description)
        .browsable()
        .merge(values::routes())
        .merge(transactions::routes())
        .merge(interactive::routes())
        .merge(leases::routes())
        .merge(cluster::routes())
        .merge(nodes::routes())
        .merge(crate::check::routes())
        .merge(members::routes())
        .merge(users::routes())
        .merge(issuers::routes())
        .merge(page::routes())
        .document(with_suffixes)
}

/// The OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    ROUTES.openapi()
}

/// The router can't tell what follows "the rest of the path": `/atomic` and `/watch` are paths of
/// their own in the document.
fn with_suffixes(document: &mut utoipa::openapi::OpenApi) {
    let Some(item) = document.paths.paths.get_mut("/v1/keys/{*key}") else { return };
    let post = item.post.take();
    let watch = item.get.as_mut().map(watches::operation);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_names_every_route_in_openapis_own_form() {
        let document = openapi();
        let paths: Vec<&str> = document.paths.paths.keys().map(String::as_str).collect();
        for path in [
            "/v1/keys/{key}",
            "/v1/keys/{key}/atomic",
            "/v1/keys/{key}/watch",
            "/v1/keys",
            "/v1/read_version",
            "/v1/transactions",
            "/v1/transactions/{id}/keys/{key}",
            "/v1/transactions/{id}/keys",
            "/v1/status",
            "/v1/layout",
        ] {
            assert!(paths.contains(&path), "{path} is missing from {paths:?}");
        }
    }
}
