//! Slow requests, and the busiest keys and users.
