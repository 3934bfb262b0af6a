//! Keeps connections free for clients with full access.
//!
//! Every client holds a slot. A read-only client also needs a *reader slot*, of which there are only half as many. A
//! client with neither full access nor a reader slot is not *admitted*: it counts as idle whatever it does, so the next
//! client can take its slot at once.

use std::rc::Rc;

use super::permissions::Permissions;
use crate::listen::{Slot, Slots};

/// The slots of one client.
#[derive(Debug)]
pub(super) struct Admission {
    slot: Slot,
    reader_slot: Option<Slot>,
    reader_slots: Rc<Slots>,
}

/// The maximum number of read-only clients among `clients_max` clients.
pub(super) fn readers_max(clients_max: usize) -> usize {
    clients_max.div_ceil(2)
}

impl Admission {
    pub fn new(slot: Slot, reader_slots: Rc<Slots>) -> Admission {
        Admission {
            slot,
            reader_slot: None,
            reader_slots,
        }
    }

    /// Admits a client with these permissions, unless it needs a reader slot and none is free.
    pub fn try_admit(&mut self, permissions: Permissions) {
        match permissions {
            Permissions::All => {
                self.reader_slot = None;
                self.slot.admit();
            }
            Permissions::Read if self.reader_slot.is_none() => {
                if let Some(slot) = self.reader_slots.take_if_free() {
                    self.admit_reader(slot);
                }
            }
            Permissions::Read | Permissions::None => {}
        }
    }

    /// Admits a read-only client, if necessary in place of an idle one. Returns false if none becomes idle in time.
    pub async fn wait_for_reader_slot(&mut self) -> bool {
        if self.reader_slot.is_none()
            && let Some(slot) = self.reader_slots.take().await
        {
            self.admit_reader(slot);
        }
        self.reader_slot.is_some()
    }

    pub fn is_admitted(&self) -> bool {
        self.slot.is_admitted()
    }

    /// Marks an admitted client as idle or busy.
    pub fn set_idle(&self, is_idle: bool) {
        if self.is_admitted() {
            self.slot.set_idle(is_idle);
        }
        if let Some(slot) = &self.reader_slot {
            slot.set_idle(is_idle);
        }
    }

    /// Waits until the idle client must give up its slots.
    pub async fn evicted(&self) {
        let Some(reader_slot) = &self.reader_slot else {
            self.slot.evicted().await;
            return;
        };
        tokio::select! {
            () = self.slot.evicted() => {}
            () = reader_slot.evicted() => {}
        }
    }

    fn admit_reader(&mut self, reader_slot: Slot) {
        reader_slot.admit();
        self.reader_slot = Some(reader_slot);
        self.slot.admit();
        self.slot.set_idle(false);
    }
}
