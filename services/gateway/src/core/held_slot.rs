//! A running write's slot in the write queue.

use parking_lot::Mutex;

use super::write_queue::WriteSlot;

/// A slot that a write gives up before it waits for its user's quota, so that other users' writes can begin. The write
/// then commits without a slot, but a quota admits only its allowance after each measurement.
///
/// The default is for a request that does not queue.
#[derive(Default)]
pub(crate) struct HeldSlot<'a>(Mutex<Option<WriteSlot<'a>>>);

impl<'a> HeldSlot<'a> {
    pub(crate) const fn new(slot: Option<WriteSlot<'a>>) -> HeldSlot<'a> {
        HeldSlot(Mutex::new(slot))
    }

    /// [Finishes](WriteSlot::finish) the slot, unless that has been done.
    pub(crate) fn finish(&self) {
        let slot = self.0.lock().take();
        WriteSlot::finish(slot);
    }
}
