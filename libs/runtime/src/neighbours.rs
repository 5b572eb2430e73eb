//! Services that share a process find each other here, and need no socket to talk.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// What a service offers its neighbours.
type Offer = Arc<dyn Any + Send + Sync>;

/// The services of a process, each by its incarnation. A clone is the same list.
#[derive(Clone, Default)]
pub struct Neighbours(Arc<Mutex<BTreeMap<u64, Offer>>>);

/// Takes a service off the list when it is dropped.
pub struct Listed {
    neighbours: Neighbours,
    incarnation: u64,
}

impl Neighbours {
    /// Lists a service for as long as the answer is kept.
    #[must_use]
    pub fn list(&self, incarnation: u64, offer: Offer) -> Listed {
        self.0.lock().insert(incarnation, offer);
        Listed { neighbours: self.clone(), incarnation }
    }

    /// What a service of this process offers; none if it runs in another process or has ended.
    #[must_use]
    pub fn find<T: Send + Sync + 'static>(&self, incarnation: u64) -> Option<Arc<T>> {
        let offers = self.0.lock();
        Arc::clone(offers.get(&incarnation)?).downcast().ok()
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut offers = self.neighbours.0.lock();
        offers.remove(&self.incarnation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ended_service_is_no_longer_a_neighbour() {
        let neighbours = Neighbours::default();
        let listed = neighbours.list(7, Arc::new("seven"));
        assert_eq!(neighbours.find::<&str>(7).as_deref(), Some(&"seven"));
        assert!(neighbours.find::<String>(7).is_none() && neighbours.find::<&str>(8).is_none());
        drop(listed);
        assert!(neighbours.find::<&str>(7).is_none());
    }
}
