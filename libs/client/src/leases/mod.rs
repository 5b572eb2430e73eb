//! Leases outside a transaction. `plinth_expiry::leases` defines their rows and describes how they expire.

mod listing;
mod lookup;
mod revocation;
mod transfer;
