//! The cluster's history of events.
