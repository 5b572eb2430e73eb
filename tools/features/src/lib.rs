//! Depends on every library of the workspace, and has no code.
//!
//! Cargo chooses features by the packages that a command names. A command that also names this one gets the features of
//! the whole workspace, so it builds nothing a second time. `cargo xtask deps` checks that no library is missing.
