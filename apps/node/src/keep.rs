//! The decisions of `plinth nodes keep`. A [`Goal`] and a [`Survey`] of the cluster yield the next [`Step`]. No I/O.

mod plan;
mod survey;

pub use plan::{Action, Goal, Step, list};
pub use survey::Survey;
