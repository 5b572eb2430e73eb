//! Certificates: issuing them, using them in services, and trusting them in commands.

mod client;
mod command;
mod directory;
mod handover;
mod monitor;

pub(crate) use client::{as_node, base_urls, trusting};
pub(crate) use command::certs;
pub(crate) use directory::{make, of_node};
pub(crate) use handover::{load, share_with_workers};
pub(crate) use monitor::monitor;
