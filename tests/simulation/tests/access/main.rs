//! Access control, tested through the gateways of a simulated cluster.

#![expect(clippy::expect_used, reason = "a failed expectation fails the test")]

mod harness;
mod isolation;
mod ownership;
mod shapes;
