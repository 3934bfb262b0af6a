//! The queue of keyring changes, which are applied and saved one at a time.
//!
//! A change takes effect, and is answered, only after the caller has saved the new keyring. So a crash never
//! loses a change that this node has confirmed, unless the caller has reported it as
//! [unsaved](super::Input::Unsaved).
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key* and *withdrawal*.

use std::collections::VecDeque;

use fyrd_keys::{HoldError, Key, Keyring};

use super::{Change, Context, Output};
use crate::serf::keyring::{self, HELD_BACK, KeyBytes, KeyOp, KeyRestriction};

/// The error with which a [locked](Keyring::is_locked) keyring refuses the requests of a rotation.
pub(super) const KEYRING_LOCKED: &str = "A key was installed manually on this host, so other members cannot change its keys. \
    See 'fyrd keys list'";

/// A requested keyring change. The variants are the possible origins, in descending priority.
#[derive(Debug)]
pub(super) enum Request {
    /// A change by this host's operator.
    Operator(Change),
    /// A step of an exclusive rotation, authenticated by this key.
    Step(KeyEdit, Key),
    /// A key query, which any member can send. With `always_save`, the keyring is saved even if it is
    /// unchanged, which repairs a keyring file that another program has modified.
    Query {
        op: KeyOp,
        key: KeyBytes,
        always_save: bool,
    },
}

/// What a step of an exclusive rotation or of a withdrawal does with the rotation's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyEdit {
    /// Install it, and omit it from key lists.
    InstallHeldBack,
    Use,
    RemoveOthers,
    /// Encrypt with another key again: the first step of a withdrawal.
    StopUsing,
    /// Remove it: the second step of a withdrawal.
    Withdraw,
}

/// The queued changes, and the one that is being saved. Each has an `R`, which says where to send its result.
#[derive(Debug)]
pub(super) struct ChangeQueue<R> {
    waiting: VecDeque<(Request, R)>,
    saving: Option<(Request, R, Keyring)>,
    results: VecDeque<(R, Result<(), String>)>,
}

impl<R> Default for ChangeQueue<R> {
    fn default() -> Self {
        ChangeQueue {
            waiting: VecDeque::new(),
            saving: None,
            results: VecDeque::new(),
        }
    }
}

impl<R> ChangeQueue<R> {
    /// Queues a change behind those of equal or higher priority, so a flood of queries cannot delay the
    /// operator.
    pub fn add(&mut self, request: Request, receipt: R) {
        let place = self
            .waiting
            .partition_point(|(other, _)| other.rank() <= request.rank());
        self.waiting.insert(place, (request, receipt));
    }

    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.saving.is_none()
    }

    /// The number of queued changes other than key queries.
    pub fn queued_step_count(&self) -> usize {
        let front = self
            .waiting
            .iter()
            .take_while(|(request, _)| !matches!(request, Request::Query { .. }));
        front.count()
    }

    /// Returns the result of the next finished change; `None` if the queue is empty or waits for a save.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Option<(R, Result<(), String>)> {
        while self.results.is_empty() && self.saving.is_none() {
            let (request, receipt) = self.waiting.pop_front()?;
            let mut ring = if cx.node.is_enabling_encryption() {
                None
            } else {
                cx.ring.clone()
            };
            match (request.apply(ring.as_mut()), ring) {
                (Ok(()), Some(ring)) if request.needs_saving(cx.ring.as_ref(), &ring) => {
                    cx.shared.outputs.push_back(Output::Save {
                        ring: Box::new(ring.clone()),
                        what: request.describe(has_same_keys(cx.ring.as_ref(), &ring)),
                    });
                    self.saving = Some((request, receipt, ring));
                }
                (result, _) => self.results.push_back((receipt, result)),
            }
        }

        self.results.pop_front()
    }

    /// Where to send the result of the change that is being saved; `None` unless that change modifies the
    /// keys.
    pub fn reply_target_of_pending_change(&self, cx: &Context<'_>) -> Option<&R> {
        let (_, receipt, new) = self.saving.as_ref()?;
        (!has_same_keys(cx.ring.as_ref(), new)).then_some(receipt)
    }

    /// Completes the change that was being saved, and activates its keyring if the save succeeded.
    ///
    /// Returns true if the change implies that the old keys may be stolen: the operator has made it, or a key
    /// is held back before or after it. The queued requests of peers arrived encrypted with those keys, so
    /// they are refused, except those of the same rotation.
    pub fn finish_save(&mut self, cx: &mut Context<'_>, saved: Result<(), String>) -> bool {
        let Some((request, receipt, ring)) = self.saving.take() else {
            return false;
        };
        if let Err(reason) = saved {
            let reason = format!("The keyring could not be saved, so it is unchanged: {reason}");
            self.results.push_back((receipt, Err(reason)));
            return false;
        }

        let distrusts_old_keys = matches!(request, Request::Operator(_))
            || ring.holds_back()
            || cx.ring.as_ref().is_some_and(Keyring::holds_back);
        if distrusts_old_keys {
            cx.node.drop_key_messages();
        }
        if !cx.node.is_enabling_encryption() {
            cx.node
                .set_key_restriction(cx.now, KeyRestriction::for_keyring(Some(&ring)));
        }

        cx.node.set_keyring(cx.now, &ring);
        *cx.ring = Some(ring);
        self.results.push_back((receipt, Ok(())));

        if distrusts_old_keys {
            for (waiting, receipt) in std::mem::take(&mut self.waiting) {
                match (&waiting, &request) {
                    (Request::Operator(_), _) => self.waiting.push_back((waiting, receipt)),
                    (Request::Step(_, key), Request::Step(_, saved)) if key == saved => {
                        self.waiting.push_back((waiting, receipt));
                    }
                    _ => self.results.push_back((receipt, Err(HELD_BACK.to_owned()))),
                }
            }
        }
        distrusts_old_keys
    }
}

impl Request {
    /// The request's position in the order of priority. The lowest rank is served first.
    fn rank(&self) -> u8 {
        match self {
            Request::Operator(_) => 0,
            Request::Step(..) => 1,
            Request::Query { .. } => 2,
        }
    }

    fn apply(&self, ring: Option<&mut Keyring>) -> Result<(), String> {
        let unencrypted = "Encryption is not enabled on this agent: start it with a key or a keyring file";
        let result = match self {
            Request::Query { op, key, .. } => return keyring::apply(ring, *op, key).map(drop),
            Request::Operator(change) => apply_operator_change(ring.ok_or(unencrypted)?, change),
            Request::Step(edit, key) => match ring.ok_or(unencrypted)? {
                ring if ring.is_locked() => return Err(KEYRING_LOCKED.to_owned()),
                ring => apply_step(ring, *edit, key),
            },
        };
        result.map_err(|error| error.to_string())
    }

    fn needs_saving(&self, old: Option<&Keyring>, new: &Keyring) -> bool {
        let rewrites = matches!(
            self,
            Request::Operator(_)
                | Request::Query {
                    always_save: true,
                    ..
                }
        );
        rewrites || !has_same_keys(old, new)
    }

    /// Describes the change for the log.
    fn describe(&self, is_unchanged: bool) -> String {
        let (done, key) = match self {
            Request::Query { op, key, .. } => {
                let done = match op {
                    KeyOp::Install => "Installed",
                    KeyOp::Use => "Now encrypting with",
                    KeyOp::Remove if is_unchanged => "Nothing to remove: this agent does not have",
                    KeyOp::Remove => "Removed",
                    KeyOp::List => "Listed",
                };
                (done, Key::from_wire(&key.0).ok())
            }
            Request::Operator(Change::Install(key)) | Request::Step(KeyEdit::InstallHeldBack, key) => {
                ("Installed and held back", Some(key.clone()))
            }
            Request::Operator(_) => return "Changed the keys on this agent only".to_owned(),
            Request::Step(KeyEdit::Use, key) => ("Now encrypting with", Some(key.clone())),
            Request::Step(KeyEdit::RemoveOthers, key) => ("Removed all but", Some(key.clone())),
            Request::Step(KeyEdit::StopUsing, key) => ("Stopped encrypting with", Some(key.clone())),
            Request::Step(KeyEdit::Withdraw, key) => ("Withdrew", Some(key.clone())),
        };
        match key {
            Some(key) => format!("{done} key {}", key.fingerprint()),
            None => format!("{done} no key"),
        }
    }
}

fn has_same_keys(old: Option<&Keyring>, new: &Keyring) -> bool {
    old.is_some_and(|old| old.keys().eq(new.keys()))
}

fn apply_operator_change(ring: &mut Keyring, change: &Change) -> Result<(), HoldError> {
    match change {
        Change::Install(key) => ring.hold_by_hand(key.clone()),
        Change::Use(fingerprint) => ring.use_held(fingerprint),
        Change::RemoveOthers => ring.remove_others(),
        Change::Recover(_, old) if ring.holds_back() || ring.primary().fingerprint() != *old => {
            Err(HoldError::Changed)
        }
        Change::Replace(key) | Change::Recover(key, _) => {
            if !ring.keys().eq([key]) {
                *ring = Keyring::new(key.clone());
            }
            Ok(())
        }
        Change::Withdraw(fingerprint) => {
            let named = |key: &&Key| key.fingerprint().to_string() == *fingerprint;
            let key = ring
                .held()
                .find(named)
                .or_else(|| ring.keys().find(named))
                .cloned();
            match key {
                Some(key) if !ring.is_held(&key) => return Err(HoldError::NotHeld(key.fingerprint())),
                Some(key) => ring.withdraw(&key),
                None => {}
            }
            Ok(())
        }
    }
}

fn apply_step(ring: &mut Keyring, edit: KeyEdit, key: &Key) -> Result<(), HoldError> {
    let is_complete = ring.len() == 1 && ring.primary() == key;
    match edit {
        KeyEdit::InstallHeldBack | KeyEdit::Use | KeyEdit::RemoveOthers if is_complete => {}
        KeyEdit::InstallHeldBack => ring.hold(key.clone())?,
        KeyEdit::Withdraw if !ring.contains(key) => {}
        _ if !ring.is_held(key) => return Err(HoldError::NotHeld(key.fingerprint())),
        KeyEdit::Use => ring.use_key(key).map_err(|_| HoldError::NoneHeld)?,
        KeyEdit::RemoveOthers if ring.primary() != key => return Err(HoldError::NotUsed),
        KeyEdit::RemoveOthers => ring.remove_others()?,
        KeyEdit::StopUsing => ring.stop_using(key),
        KeyEdit::Withdraw => ring.withdraw(key),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::testing::{Host, NEW, OLD, OTHER, key, ring, ring_with_held_back};

    fn install_query(number: u8) -> Request {
        Request::Query {
            op: KeyOp::Install,
            key: KeyBytes(key(number).to_wire()),
            always_save: false,
        }
    }

    fn ring_with_held_back_primary(number: u8) -> Keyring {
        let mut ring = ring_with_held_back(number);
        ring.use_key(&key(number)).unwrap();
        ring
    }

    /// Queues all requests before the first save finishes. Returns whether each succeeded, and the final
    /// keys.
    fn apply(before: Keyring, requests: impl IntoIterator<Item = Request>) -> (Vec<bool>, Vec<u8>) {
        let (mut host, mut changes, mut results) = (Host::new("a", 0), ChangeQueue::default(), Vec::new());
        host.set_ring(before);
        host.with_manager(|_, cx| {
            for (number, request) in requests.into_iter().enumerate() {
                changes.add(request, number);
                results.extend(std::iter::from_fn(|| changes.poll(cx)));
            }
            while cx.shared.outputs.pop_front().is_some() {
                changes.finish_save(cx, Ok(()));
                results.extend(std::iter::from_fn(|| changes.poll(cx)));
            }
        });
        results.sort();
        let successes = results.iter().map(|(_, result)| result.is_ok());
        (successes.collect(), host.keys())
    }

    #[test]
    fn a_change_queued_during_a_save_applies_to_the_saved_keyring() {
        let result = apply(ring(&[OLD]), [install_query(NEW), install_query(OTHER)]);
        assert_eq!(result, (vec![true, true], vec![OLD, NEW, OTHER]));
        let result = apply(
            ring(&[OLD]),
            [install_query(NEW), install_query(OTHER), install_query(4)],
        );
        assert_eq!(
            result,
            (vec![true; 3], vec![OLD, NEW, OTHER, 4]),
            "in order of arrival"
        );
    }

    /// A change by the operator or a step of an exclusive rotation implies that the old key may be stolen.
    #[test]
    fn queued_peer_requests_are_rejected_once_the_old_key_is_distrusted() {
        let step = |edit, number| Request::Step(edit, key(number));
        for (before, first, waiting) in [
            (
                ring(&[OLD]),
                Request::Operator(Change::Replace(key(NEW))),
                install_query(OTHER),
            ),
            (
                ring(&[OLD]),
                step(KeyEdit::InstallHeldBack, NEW),
                step(KeyEdit::InstallHeldBack, OTHER),
            ),
            (
                ring_with_held_back_primary(NEW),
                step(KeyEdit::RemoveOthers, NEW),
                install_query(OTHER),
            ),
        ] {
            let case = format!("{first:?}");
            let (successes, keys) = apply(before, [first, waiting]);
            assert_eq!(successes, [true, false], "{case}");
            assert!(!keys.contains(&OTHER), "{case}");
        }
    }

    #[test]
    fn a_recovered_key_is_rejected_if_the_keyring_changed_during_recovery() {
        for (before, keys) in [
            (ring(&[OLD]), vec![NEW]),
            (ring(&[OTHER]), vec![OTHER]),
            (ring_with_held_back(OTHER), vec![OLD, OTHER]),
        ] {
            let recover = Change::Recover(key(NEW), key(OLD).fingerprint());
            let result = apply(before, [Request::Operator(recover)]);
            assert_eq!(result, (vec![keys == [NEW]], keys));
        }
    }

    #[test]
    fn removing_the_old_keys_is_idempotent() {
        let keep_only = || Request::Step(KeyEdit::RemoveOthers, key(NEW));
        let result = apply(ring_with_held_back_primary(NEW), [keep_only(), keep_only()]);
        assert_eq!(result, (vec![true, true], vec![NEW]));
    }

    /// The step is out of order, or the operator has locked the keyring by installing a key manually.
    #[test]
    fn an_invalid_rotation_step_leaves_the_keyring_unchanged() {
        let mut locked = ring(&[OLD]);
        locked.hold_by_hand(key(OTHER)).unwrap();
        let mut using_another = ring_with_held_back_primary(OTHER);
        using_another.hold(key(NEW)).unwrap();
        for (before, edit, succeeds, keys) in [
            (locked, KeyEdit::InstallHeldBack, false, vec![OLD, OTHER]),
            (ring(&[OLD, NEW]), KeyEdit::Use, false, vec![OLD, NEW]),
            (using_another, KeyEdit::RemoveOthers, false, vec![OTHER, OLD, NEW]),
            (ring(&[OLD]), KeyEdit::Withdraw, true, vec![OLD]),
        ] {
            let result = apply(before, [Request::Step(edit, key(NEW))]);
            assert_eq!(result, (vec![succeeds], keys), "{edit:?}");
        }
    }

    #[test]
    fn an_operator_can_withdraw_only_the_new_key_of_an_unfinished_rotation() {
        for (withdrawn, succeeds, keys) in [
            (NEW, true, vec![OLD]),
            (OLD, false, vec![NEW, OLD]),
            (OTHER, true, vec![NEW, OLD]),
        ] {
            let change = Change::Withdraw(key(withdrawn).fingerprint().to_string());
            let result = apply(ring_with_held_back_primary(NEW), [Request::Operator(change)]);
            assert_eq!(result, (vec![succeeds], keys), "{withdrawn}");
        }
    }

    /// The agent advises a rotation when this counter is high.
    #[test]
    fn replacing_a_key_with_the_same_key_keeps_the_encrypted_packet_count() {
        let mut keys = ring(&[OLD]);
        keys.seal_datagram(&[0; 12], b"", &mut Vec::new());
        apply_operator_change(&mut keys, &Change::Replace(key(OLD))).unwrap();
        assert_eq!(keys.sealed_by_primary(), 1);
    }

    #[test]
    fn removing_an_absent_key_is_logged_as_nothing_to_remove() {
        let remove = Request::Query {
            op: KeyOp::Remove,
            key: KeyBytes(key(NEW).to_wire()),
            always_save: true,
        };
        assert_eq!(
            remove.describe(false),
            format!("Removed key {}", key(NEW).fingerprint())
        );
        assert!(remove.describe(true).starts_with("Nothing to remove"));
    }
}
