//! Real processes for the tests of etcd's API: Plinth with that API turned on, etcd itself, and `etcdctl`.

mod certificates;
mod command;
mod servers;

pub use certificates::{Certificates, Defect};
pub use command::{Program, etcdctl};
pub use servers::{Etcd, Plinth};
