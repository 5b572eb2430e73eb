//! A service's routes. None can be added without saying who may call it.

use std::sync::{Arc, OnceLock};

use utoipa::openapi::{InfoBuilder, OpenApi, OpenApiBuilder};

use crate::caller::Access;
use crate::document::{self, Part};
use crate::link::LinkRoutes;
use crate::operation::Operation;
use crate::router::Handler;

/// Makes [`Routes`] from a table of operations.
///
/// ```text
/// operations! {
///     tag = "log";
///
///     /// Appends an entry, and responds once it is fsynced.
///     service: linked_json(log::PUSH, push).fails(FENCED);
///     /// Returns the log's status.
///     observer: custom(log::STATUS, status);
/// }
/// ```
///
/// A row says who may call, by naming a method of `Routes`. The rest of it is a constructor of [`Operation`], and any of
/// its other methods. In the OpenAPI document, the row's comment is the summary, and the handler's name is the
/// `operationId`. The tag is optional.
#[macro_export]
macro_rules! operations {
    (
        $(tag = $tag:literal;)?
        $(
            $(#[doc = $summary:literal])+
            $access:ident: $constructor:ident($endpoint:path, $handler:path)
                $(.$method:ident $(::<$type:ty>)? ($($argument:expr),*))*;
        )+
    ) => {{
        let tags: &[&str] = &[$($tag)?];
        $crate::Routes::new()$(.$access(
            $crate::Operation::$constructor(&$endpoint, $handler)
                .named(tags, stringify!($handler), &[$($summary),+])
                $(.$method $(::<$type>)? ($($argument),*))*
        ))+
    }};
}

/// Routes that are made once a process, without their state. To declare them takes longer than all else
/// that a service does at its start, and in a process of many services each starts again and again.
///
/// This is not a `LazyLock`, because the compiler generates code for everything that a static refers to. The unit tests of
/// each service would then compile all its handlers.
pub struct SharedRoutes<S>(OnceLock<Routes<S>>);

impl<S: 'static> Default for SharedRoutes<S> {
    fn default() -> Self {
        SharedRoutes::new()
    }
}

impl<S: 'static> SharedRoutes<S> {
    /// Returns a cell without routes.
    #[must_use]
    pub const fn new() -> Self {
        SharedRoutes(OnceLock::new())
    }

    /// Returns the routes, which the first call makes. `make` runs again when their OpenAPI document is needed.
    pub fn get_or_init(&self, make: fn() -> Routes<S>) -> &Routes<S> {
        self.0.get_or_init(|| {
            let mut routes = make();
            routes.document.replace_by(Arc::new(move || make().document));
            routes
        })
    }
}

/// Routes with their document. `S` is the state that their handlers still lack.
#[derive(Clone)]
pub struct Routes<S = ()> {
    pub(crate) handlers: Vec<Handler<S>>,
    pub(crate) document: Part,
    pub(crate) links: LinkRoutes<S>,
    pub(crate) browsable: bool,
}

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Self {
        Routes::new()
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// No routes.
    #[must_use]
    pub fn new() -> Self {
        let info = InfoBuilder::new().title("Plinth").version(env!("CARGO_PKG_VERSION")).build();
        let document = Part::Built(Arc::new(OpenApiBuilder::new().info(info).build()));
        Routes { handlers: Vec::new(), document, links: LinkRoutes::default(), browsable: false }
    }

    /// Adds a page at `/docs` that shows the document to people.
    #[must_use]
    pub fn browsable(mut self) -> Self {
        self.browsable = true;
        self
    }

    /// Gives the OpenAPI document a title and a description.
    #[must_use]
    pub fn describe(mut self, title: &str, description: &str) -> Self {
        let info = &mut document::edit(&mut self.document).info;
        title.clone_into(&mut info.title);
        info.description = Some(description.to_owned());
        self
    }

    /// Changes the document where it can't be told from the routes.
    #[must_use]
    pub fn document(mut self, change: impl FnOnce(&mut OpenApi)) -> Self {
        change(document::edit(&mut self.document));
        self
    }

    /// Adds routes that need no proof.
    #[must_use]
    pub fn anyone(self, operation: impl Into<Operation<S>>) -> Self {
        self.add(Access::Anyone, operation.into())
    }

    /// Adds routes for users. Anonymous callers are let in: the handler decides what they may do.
    #[must_use]
    pub fn user(self, operation: impl Into<Operation<S>>) -> Self {
        self.add(Access::User, operation.into())
    }

    /// Adds routes that read the cluster's state: see [`StateReads`](crate::StateReads).
    #[must_use]
    pub fn observer(self, operation: impl Into<Operation<S>>) -> Self {
        self.add(Access::Observer, operation.into())
    }

    /// Adds routes for the administrator, and for services that forward the administrator's requests.
    #[must_use]
    pub fn administrator(self, operation: impl Into<Operation<S>>) -> Self {
        self.add(Access::Administrator, operation.into())
    }

    /// Adds routes for services of the cluster.
    #[must_use]
    pub fn service(self, operation: impl Into<Operation<S>>) -> Self {
        self.add(Access::Service, operation.into())
    }

    fn add(mut self, access: Access, operation: Operation<S>) -> Self {
        let Operation { schemas, paths, service, links } = operation;
        self.links.merge(links);
        for (path, methods) in document::add(&mut self.document, schemas, paths, access) {
            self.handlers.push(Handler { path, methods, access, service: service.clone() });
        }
        self
    }

    /// Adds all routes of another set.
    #[must_use]
    pub fn merge(mut self, other: Routes<S>) -> Self {
        document::merge(&mut self.document, other.document);
        self.links.merge(other.links);
        self.browsable |= other.browsable;
        self.handlers.extend(other.handlers);
        self
    }

    /// Gives the handlers their state.
    #[must_use]
    pub fn with_state(self, state: S) -> Routes<()> {
        let Routes { handlers, document, links, browsable } = self;
        let links = links.with_state(&state);
        let handlers = handlers.into_iter().map(|Handler { path, methods, access, service }| {
            Handler { path, methods, access, service: service.with_state(state.clone()) }
        });
        Routes { handlers: handlers.collect(), document, links, browsable }
    }
}
