//! The messages and errors of etcd's v3 API. No I/O.
//!
//! Each message has two encodings: protobuf, through [`prost::Message`], and etcd's JSON mapping, through `serde`.
//!
//! ```
//! let put: plinth_etcd::PutRequest = serde_json::from_str(r#"{"key": "aGk=", "lease": "7"}"#).unwrap();
//! assert_eq!((&put.key[..], put.lease), (&b"hi"[..], 7));
//! ```

mod encoding;
mod json;
#[macro_use]
mod macros;
mod messages;
mod range_encoder;
mod shape;
mod status;
#[cfg(test)]
mod tests;

pub use encoding::{
    Decoded, Encoding, Message, REQUEST_LIMIT, STREAM_MESSAGE_LIMIT, StreamDecoder,
};
pub use messages::auth::*;
pub use messages::cluster::*;
pub use messages::concurrency::*;
pub use messages::health::*;
pub use messages::kv::*;
pub use messages::lease::*;
pub use messages::maintenance::*;
pub use messages::watch::*;
pub use range_encoder::{RangeEncoder, RangeSize};
pub use shape::{DEPTH_LIMIT, ELEMENT_LIMIT};
pub use status::Status;
pub use tonic::Code;
