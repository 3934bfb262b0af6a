//! Limits the number of waiting clients. Each client holds a slot, and frees it by dropping it.

use std::cell::Cell;
use std::rc::Rc;

/// The places for one kind of client.
#[derive(Clone, Debug)]
pub(super) struct Places(Rc<Cell<usize>>);

/// A place that a client holds.
#[derive(Debug)]
pub(super) struct Place(Rc<Cell<usize>>);

impl Places {
    /// Creates this number of free places.
    pub(super) fn new(count: usize) -> Places {
        Places(Rc::new(Cell::new(count)))
    }

    /// Takes a free place; `None` if all are taken.
    pub(super) fn take(&self) -> Option<Place> {
        self.0.set(self.0.get().checked_sub(1)?);
        Some(Place(Rc::clone(&self.0)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.set(self.0.get() + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_can_be_reused() {
        let places = Places::new(2);
        let (one, two) = (places.take(), places.take());
        assert!(one.is_some() && two.is_some() && places.take().is_none());
        drop(one);
        assert!(places.take().is_some());
    }
}
