//! The HTTP API: keys, transactions, leases, locks and watches, the administration of the cluster,
//! and its page.
//!
//! | module | job |
//! |---|---|
//! | [`routes`] | the handlers, which connect the stages below, and the OpenAPI document |
//! | `parse` | turns HTTP into the types of `request`, and refuses parameters and conditions that would be ignored |
//! | `execute` | runs a request for its caller, through [`plinth_data`] |
//! | `respond` | turns the result into HTTP |
//! | [`state`] | the lower layers that the handlers use, and the interactive transactions |
//!
//! The files of the cluster's page are in `page/`. An export is a snapshot that
//! [`plinth_etcd_api`] makes.
//!
//! # Keys and jobs
//!
//! This layer has no keys and no job of its own. It does not depend on the client library, so it
//! cannot bypass the checks of `plinth_data`.
//!
//! # `PUT /v1/keys/jobs/1`
//!
//! 1. `routes::admission` makes the request wait for its user's rate limits and for a permit.
//! 2. `parse` turns the path, the headers and the body into a plan.
//! 3. The handler exchanges the caller's credentials for a `Scoped`.
//! 4. `execute` commits the plan, and retries it after a conflict or a recovery.
//! 5. `respond` returns the commit's version.

mod execute;
mod parse;
mod request;
mod respond;
pub mod routes;
pub mod state;

/// Operators filter logs by service, as in `--log plinth_gateway=debug`.
const LOG_TARGET: &str = "plinth_gateway::http";
