//! Decides who a caller is and what that caller may do, and records what callers do.
//!
//! The [`Gatekeeper`](gatekeeper::Gatekeeper) is the only source of a
//! [`Principal`](principal::Principal), which every access to keys requires. Until the gateway has
//! learnt the cluster's users, it issues one only to the administrator and to services.
//!
//! | module | job |
//! |---|---|
//! | [`gatekeeper`] | turns credentials into a principal, and owns the state of this layer |
//! | [`principal`] | the rules for what an authenticated caller may do |
//! | `authenticate`, `sessions`, `signed_tokens`, `passwords` | check tokens, logins and the tokens of identity providers |
//! | `known_config`, `openness`, `role_check` | decide which users count, and when anonymous callers are served |
//! | `owner` | names the owners of leases, idempotency keys and interactive transactions |
//! | `quota` | holds users to their storage quotas |
//! | `tenant`, `rate` | the parties that share a gateway, and their rate limits |
//! | `guard` | stops a waiting request whose caller has lost access |
//! | `history_start` | hides the history of a key's previous user |
//! | [`activity`], `viewer` | record slow requests and busy keys, and decide who may see them |
//! | [`errors`] | the errors that higher layers return too |
//! | `faults` | the deliberate bugs of the simulation |
//!
//! # Keys and jobs
//!
//! This layer writes no keys. Users, roles and identity providers are part of the configuration,
//! in `\xff/system/users/`, `\xff/system/roles/` and `\xff/system/issuers/`. A quota also counts the
//! user's rows below `\xff/leases/` and `\xff/idempotency/`.
//!
//! Every gateway measures the storage of users with quotas, and downloads the keys of identity
//! providers. `plinth_status` turns this layer's facts into findings: full users, failing
//! providers, open gateways and slow requests.
//!
//! # A put by a user with a quota
//!
//! 1. The service's shell finds the token's user through `authenticate`.
//! 2. The user's `Tenant` makes the request wait for its rate limits.
//! 3. The gatekeeper issues a principal with the user's current grants, the cluster's fence and the
//!    user's quota.
//! 4. Before the commit, `plinth_data` asks the principal whether it may write the key, and takes a
//!    `Charge` from the quota. The charge counts until a measurement includes the write.

pub mod activity;
pub mod authenticate;
pub mod errors;
mod faults;
pub mod gatekeeper;
pub mod guard;
mod history_start;
pub mod known_config;
pub mod openness;
pub mod owner;
pub mod passwords;
pub mod principal;
pub mod quota;
pub mod rate;
pub mod role_check;
pub mod sessions;
pub mod signed_tokens;
pub mod tenant;
pub mod viewer;

/// Operators filter logs by service, as in `--log plinth_gateway=debug`.
const LOG_TARGET: &str = "plinth_gateway::access";
