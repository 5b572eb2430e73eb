//! Combines a service's own routes with those that every service has.

use std::sync::Arc;

use axum::Router;
use utoipa::openapi::OpenApi;

use crate::context::Context;
use crate::document::{self, LazyDocument, Part, Statuses};
use crate::link::LinkServer;
use crate::pulse::Pulse;
use crate::request_metrics::RequestMetrics;
use crate::routes::Routes;
use crate::shell::{Shell, ShellOptions};
use crate::{docs, health, router};

impl<S> Routes<S> {
    /// The OpenAPI document of these routes and of those that every service has.
    #[must_use]
    pub fn openapi(&self) -> OpenApi {
        document::finish(&self.parts())
    }

    /// The parts of the document: it is whole once it is finished.
    fn parts(&self) -> Vec<Part> {
        let mut parts = vec![self.document.clone(), health::shared_routes().document.clone()];
        parts.extend(self.browsable.then(|| docs::shared_routes().document.clone()));
        parts
    }
}

impl Routes<()> {
    /// What serves these routes and every service's, by HTTP and on links.
    pub(crate) fn serve(
        self,
        context: Context,
        options: ShellOptions,
    ) -> Result<(Router, Arc<LinkServer>, Arc<Shell>), String> {
        let parts = self.parts();
        let metrics = RequestMetrics::new(context.metrics(), Statuses::of(&parts));
        let metrics = Arc::new(metrics.map_err(|error| error.to_string())?);
        let links = Arc::new(LinkServer {
            service: context.service().clone(),
            runtime: context.runtime().clone(),
            scope: context.scope().clone(),
            connections: context.connections().clone(),
            line: context.lines(),
            pulse: Pulse::new(context.runtime().clone(), context.scope().clone(), context.lines()),
            routes: self.links,
            metrics: Arc::clone(&metrics),
        });
        let common =
            health::Common::new(context.clone(), LazyDocument::new(parts), Arc::clone(&links));
        let mut handlers = self.handlers;
        handlers.extend(health::shared_routes().clone().with_state(common).handlers);
        if self.browsable {
            handlers.extend_from_slice(&docs::shared_routes().handlers);
        }
        let shell = Arc::new(Shell::new(context, metrics, options));
        Ok((shell.around(router::by_path(handlers)?), links, shell))
    }
}
