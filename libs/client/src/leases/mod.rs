//! Leases outside a transaction. `plinth_expiry::leases` defines their rows and describes how they expire.

mod lookup;
mod revocation;
mod transfer;
