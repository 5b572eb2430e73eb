//! A whole cluster on this machine, as `plinth up` and `plinth dev` run it.

pub(crate) mod cluster;
pub(crate) mod exclusive;
mod gateways;
pub(crate) mod last_upload;
pub(crate) mod prepare;
pub(crate) mod progress;
pub(crate) mod ready;
mod standby;
