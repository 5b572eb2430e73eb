//! The policy for connections without TLS.

/// What is done without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plaintext {
    /// Nothing.
    #[default]
    Refused,
    /// Callers without it are served.
    Accepted,
    /// So they are, and who does not speak it is called without: for as long as a cluster is being changed over.
    Both,
}
