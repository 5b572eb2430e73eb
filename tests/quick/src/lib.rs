//! The simulated clusters of `make test`. The tests are in `tests/simulated`.
//!
//! They have a crate of their own so that `make test` builds only the simulation's library, and
//! neither its large tests nor its executable. `make up` builds none of it.
