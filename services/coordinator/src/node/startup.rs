//! Records the bootstrap's decision.

use std::sync::Arc;

use plinth_api::coordinator::Bootstrap;

use super::{DECIDING, Node, Start, deciding};
use crate::state::Command;

impl Node {
    /// Whether the bootstrap is decided.
    #[must_use]
    pub(crate) fn is_decided(&self) -> bool {
        matches!(*self.start.borrow(), Start::Decided(_))
    }

    /// The bootstrap is decided, unless it is already, or the group has been left meanwhile.
    pub(crate) fn decide_first(&self, bootstrap: Bootstrap, adopt: Option<Arc<Command>>) {
        self.bootstrap.send_if_modified(|shown| {
            let is_first = shown.source == DECIDING && self.active().is_some();
            if is_first {
                self.decided(&bootstrap, adopt);
                *shown = bootstrap;
            }
            is_first
        });
    }

    /// The bootstrap is decided by a founding, whatever was thought before.
    pub(crate) fn decide(&self, bootstrap: Bootstrap, adopt: Option<Arc<Command>>) {
        self.bootstrap.send_modify(|shown| {
            self.decided(&bootstrap, adopt);
            *shown = bootstrap;
        });
    }

    /// Called while the status changes, so that the two never tell different things.
    fn decided(&self, bootstrap: &Bootstrap, adopt: Option<Arc<Command>>) {
        tracing::info!(source = bootstrap.source, epoch = %bootstrap.epoch, "bootstrap decided");
        self.context.runtime().mark(format_args!("coordinator.bootstrap.{}", bootstrap.source));
        self.start.send_replace(Start::Decided(adopt));
        self.context.set_check("bootstrap", Ok(()));
    }

    /// Has the bootstrap decide anew.
    pub(crate) fn undecide(&self, why: &str) {
        self.bootstrap.send_modify(|shown| {
            *shown = deciding();
            self.start.send_replace(Start::Deciding);
            self.context.set_check("bootstrap", Err(why.to_owned()));
        });
    }
}
