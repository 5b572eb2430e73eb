//! The HTTP API: a front end of `core`.
//!
//! The handlers in `routes` take each request for data through these stages:
//!
//! | module | job |
//! |---|---|
//! | `parse` | turns HTTP into the types of `request`, and refuses parameters and conditions that would be ignored |
//! | `execute` | authorizes the request for its caller, and runs it |
//! | `respond` | turns the result into HTTP |

mod execute;
mod parse;
mod request;
mod respond;
pub(crate) mod routes;
pub(crate) mod state;
