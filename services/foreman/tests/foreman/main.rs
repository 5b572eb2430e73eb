//! The foreman as a service, on a simulated disk.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod announcements;
mod metrics;
mod names;
mod removal;
mod stock;
mod upgrade;
mod world;
