//! A few simulated clusters, which are small enough to run without optimisation.

mod rules;
mod seeds;
