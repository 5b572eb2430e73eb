//! The coordinators and the director on slow networks, in growing clusters and under load.

#![expect(clippy::expect_used, reason = "a failed expectation fails the test")]

mod deltas;
mod elections;
mod interruptions;
mod joining;
mod machines;
mod restarts;
mod scaling;
mod sizes;
mod testbed;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
