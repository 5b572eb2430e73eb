//! etcd's v3 API: a second front end of `execute`.

mod call;
mod election;
mod kv;
mod lease;
mod lock;
mod watch;

#[allow(unused_imports, reason = "no handler admits a call yet")]
use call::{Call, Effect, Requests, Responses};

use crate::request::EtcdError as Error;
