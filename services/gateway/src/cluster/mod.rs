//! The gateway's view of the cluster's control plane. Nothing here returns keys or values.

mod coordinators;
mod readiness;

pub(crate) use coordinators::{ASK, CHANGE, Coordinators};
pub(crate) use readiness::Readiness;
