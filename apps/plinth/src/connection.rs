//! How commands reach a running cluster.

pub(crate) mod bucket;
pub(crate) mod client;
pub(crate) mod confirm;
mod endpoints;
pub(crate) mod local;
pub(crate) mod request;
pub(crate) mod tls;
pub(crate) mod token;
