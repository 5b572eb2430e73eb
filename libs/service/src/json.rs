//! The wrapper for JSON bodies. Its conversions from and to HTTP are in `extract`.

/// A JSON body, in a request or an answer. Fields that it does not know are refused, unless a service
/// sends them: a person's typing error must not pass for a default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Json<T>(pub T);
