//! Changes the keyring, one request after the other.
//!
//! A change takes effect, and is answered, only when the caller has saved the new ring. So a crash never loses a change
//! that this node has confirmed, unless the caller has reported it as [unsaved](super::Input::Unsaved).

use std::collections::VecDeque;

use fyrd_keys::{HoldError, Key, Keyring};

use super::{Change, Context, Output};
use crate::serf::keyring::{self, HELD_BACK, KeyBytes, KeyOp, KeyRestriction};

/// The refusal of a ring that is [locked](Keyring::is_locked).
pub(super) const LOCKED: &str = "A key was installed manually on this host, so other members cannot change its keys. \
    On that host, finish with 'fyrd keys use -here' and 'remove -here', or withdraw the key";

/// A change, by the authority behind it.
#[derive(Debug)]
pub(super) enum Request {
    Operator(Change),
    /// A step of an exclusive rotation, authenticated by this key.
    Step(Edit, Key),
    /// A key query, which any member can send. It is saved even without a change if `rewrites` is true, which repairs a
    /// keyring file that another program has changed.
    Query {
        op: KeyOp,
        key: KeyBytes,
        rewrites: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    Hold,
    Use,
    KeepOnly,
    StopUsing,
    Withdraw,
}

/// The changes that wait and the one that is being saved. Each has a receipt `R`, which says where its result goes.
#[derive(Debug)]
pub(super) struct Changes<R> {
    waiting: VecDeque<(Request, R)>,
    saving: Option<(Request, R, Keyring)>,
    ended: VecDeque<(R, Result<(), String>)>,
}

impl<R> Default for Changes<R> {
    fn default() -> Self {
        Changes {
            waiting: VecDeque::new(),
            saving: None,
            ended: VecDeque::new(),
        }
    }
}

impl<R> Changes<R> {
    /// Queues a change behind those of the same or a higher authority. So a flood of queries delays no operator.
    pub fn add(&mut self, request: Request, receipt: R) {
        let place = self
            .waiting
            .partition_point(|(other, _)| other.rank() <= request.rank());
        self.waiting.insert(place, (request, receipt));
    }

    pub fn waiting_steps(&self) -> usize {
        let front = self
            .waiting
            .iter()
            .take_while(|(request, _)| !matches!(request, Request::Query { .. }));
        front.count()
    }

    /// Works on the queue until a change has ended, or one waits for the disk.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Option<(R, Result<(), String>)> {
        while self.ended.is_empty() && self.saving.is_none() {
            let (request, receipt) = self.waiting.pop_front()?;
            let mut ring = if cx.node.is_unencrypted() {
                None
            } else {
                cx.ring.clone()
            };
            match (request.apply(ring.as_mut()), ring) {
                (Ok(()), Some(ring)) if request.needs_saving(cx.ring.as_ref(), &ring) => {
                    cx.shared.outputs.push_back(Output::Save {
                        ring: Box::new(ring.clone()),
                        what: request.what(has_same_keys(cx.ring.as_ref(), &ring)),
                    });
                    self.saving = Some((request, receipt, ring));
                }
                (result, _) => self.ended.push_back((receipt, result)),
            }
        }
        self.ended.pop_front()
    }

    /// The receipt of the change that is being saved, unless that change leaves the keys as they are.
    pub fn changing(&self, cx: &Context<'_>) -> Option<&R> {
        let (_, receipt, new) = self.saving.as_ref()?;
        (!has_same_keys(cx.ring.as_ref(), new)).then_some(receipt)
    }

    /// Ends the change that was being saved. Returns true if it is by hand, or a key is held back before or after it. Then all waiting
    /// requests of peers are refused, except those of the same rotation: they arrived under keys that may be stolen.
    pub fn finish(&mut self, cx: &mut Context<'_>, saved: Result<(), String>) -> bool {
        let Some((request, receipt, ring)) = self.saving.take() else {
            return false;
        };
        if let Err(reason) = saved {
            let reason = format!("The keyring could not be saved, so it is unchanged: {reason}");
            self.ended.push_back((receipt, Err(reason)));
            return false;
        }
        let is_guarded = matches!(request, Request::Operator(_))
            || ring.holds_back()
            || cx.ring.as_ref().is_some_and(Keyring::holds_back);
        if is_guarded {
            cx.node.drop_key_messages();
        }
        if !cx.node.is_unencrypted() {
            cx.node
                .set_holding(cx.now, KeyRestriction::for_keyring(Some(&ring)));
        }
        *cx.ring = Some(ring);
        self.ended.push_back((receipt, Ok(())));
        if is_guarded {
            for (waiting, receipt) in std::mem::take(&mut self.waiting) {
                match (&waiting, &request) {
                    (Request::Operator(_), _) => self.waiting.push_back((waiting, receipt)),
                    (Request::Step(_, key), Request::Step(_, saved)) if key == saved => {
                        self.waiting.push_back((waiting, receipt));
                    }
                    _ => self.ended.push_back((receipt, Err(HELD_BACK.to_owned()))),
                }
            }
        }
        is_guarded
    }
}

impl Request {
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
            Request::Operator(change) => apply_by_hand(ring.ok_or(unencrypted)?, change),
            Request::Step(edit, key) => match ring.ok_or(unencrypted)? {
                ring if ring.is_locked() => return Err(LOCKED.to_owned()),
                ring => apply_step(ring, *edit, key),
            },
        };
        result.map_err(|error| error.to_string())
    }

    fn needs_saving(&self, old: Option<&Keyring>, new: &Keyring) -> bool {
        let rewrites = matches!(self, Request::Operator(_) | Request::Query { rewrites: true, .. });
        rewrites || !has_same_keys(old, new)
    }

    fn what(&self, is_unchanged: bool) -> String {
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
            Request::Operator(Change::Install(key)) | Request::Step(Edit::Hold, key) => {
                ("Installed and held back", Some(key.clone()))
            }
            Request::Operator(_) => return "Changed the keys on this agent only".to_owned(),
            Request::Step(Edit::Use, key) => ("Now encrypting with", Some(key.clone())),
            Request::Step(Edit::KeepOnly, key) => ("Removed all but", Some(key.clone())),
            Request::Step(Edit::StopUsing, key) => ("Stopped encrypting with", Some(key.clone())),
            Request::Step(Edit::Withdraw, key) => ("Withdrew", Some(key.clone())),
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

fn apply_by_hand(ring: &mut Keyring, change: &Change) -> Result<(), HoldError> {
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

fn apply_step(ring: &mut Keyring, edit: Edit, key: &Key) -> Result<(), HoldError> {
    let is_complete = ring.len() == 1 && ring.primary() == key;
    match edit {
        Edit::Hold | Edit::Use | Edit::KeepOnly if is_complete => {}
        Edit::Hold => ring.hold(key.clone())?,
        Edit::Withdraw if !ring.contains(key) => {}
        _ if !ring.is_held(key) => return Err(HoldError::NotHeld(key.fingerprint())),
        Edit::Use => ring.use_key(key).map_err(|_| HoldError::NoneHeld)?,
        Edit::KeepOnly if ring.primary() != key => return Err(HoldError::NotUsed),
        Edit::KeepOnly => ring.remove_others()?,
        Edit::StopUsing => ring.stop_using(key),
        Edit::Withdraw => ring.withdraw(key),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::testing::{Host, NEW, OLD, OTHER, holding, key, ring};

    fn install(number: u8) -> Request {
        Request::Query {
            op: KeyOp::Install,
            key: KeyBytes(key(number).to_wire()),
            rewrites: false,
        }
    }

    fn using(number: u8) -> Keyring {
        let mut ring = holding(number);
        ring.use_key(&key(number)).unwrap();
        ring
    }

    /// Lets the requests arrive before the first save ends. Returns which of them succeed, and the keys afterwards.
    fn apply(before: Keyring, requests: impl IntoIterator<Item = Request>) -> (Vec<bool>, Vec<u8>) {
        let (mut host, mut changes, mut results) = (Host::new("a", 0), Changes::default(), Vec::new());
        host.set_ring(before);
        host.with(|_, cx| {
            for (number, request) in requests.into_iter().enumerate() {
                changes.add(request, number);
                results.extend(std::iter::from_fn(|| changes.poll(cx)));
            }
            while cx.shared.outputs.pop_front().is_some() {
                changes.finish(cx, Ok(()));
                results.extend(std::iter::from_fn(|| changes.poll(cx)));
            }
        });
        results.sort();
        let successes = results.iter().map(|(_, result)| result.is_ok());
        (successes.collect(), host.keys())
    }

    #[test]
    fn a_change_that_arrives_during_a_save_builds_on_it() {
        let result = apply(ring(&[OLD]), [install(NEW), install(OTHER)]);
        assert_eq!(result, (vec![true, true], vec![OLD, NEW, OTHER]));
        let result = apply(ring(&[OLD]), [install(NEW), install(OTHER), install(4)]);
        assert_eq!(
            result,
            (vec![true; 3], vec![OLD, NEW, OTHER, 4]),
            "in order of arrival"
        );
    }

    #[test]
    fn requests_that_arrived_under_a_key_that_may_be_stolen_are_refused() {
        let step = |edit, number| Request::Step(edit, key(number));
        for (before, first, waiting) in [
            (
                ring(&[OLD]),
                Request::Operator(Change::Replace(key(NEW))),
                install(OTHER),
            ),
            (ring(&[OLD]), step(Edit::Hold, NEW), step(Edit::Hold, OTHER)),
            (using(NEW), step(Edit::KeepOnly, NEW), install(OTHER)),
        ] {
            let case = format!("{first:?}");
            let (successes, keys) = apply(before, [first, waiting]);
            assert_eq!(successes, [true, false], "{case}");
            assert!(!keys.contains(&OTHER), "{case}");
        }
    }

    #[test]
    fn a_recovered_key_replaces_only_the_keyring_that_asked_for_it() {
        for (before, keys) in [
            (ring(&[OLD]), vec![NEW]),
            (ring(&[OTHER]), vec![OTHER]),
            (holding(OTHER), vec![OLD, OTHER]),
        ] {
            let recover = Change::Recover(key(NEW), key(OLD).fingerprint());
            let result = apply(before, [Request::Operator(recover)]);
            assert_eq!(result, (vec![keys == [NEW]], keys));
        }
    }

    #[test]
    fn the_last_step_removes_the_old_key_and_may_be_repeated() {
        let keep_only = || Request::Step(Edit::KeepOnly, key(NEW));
        let result = apply(using(NEW), [keep_only(), keep_only()]);
        assert_eq!(result, (vec![true, true], vec![NEW]));
    }

    #[test]
    fn a_step_out_of_order_or_on_a_locked_keyring_changes_no_key() {
        let mut locked = ring(&[OLD]);
        locked.hold_by_hand(key(OTHER)).unwrap();
        let mut using_another = using(OTHER);
        using_another.hold(key(NEW)).unwrap();
        for (before, edit, succeeds, keys) in [
            (locked, Edit::Hold, false, vec![OLD, OTHER]),
            (ring(&[OLD, NEW]), Edit::Use, false, vec![OLD, NEW]),
            (using_another, Edit::KeepOnly, false, vec![OTHER, OLD, NEW]),
            (ring(&[OLD]), Edit::Withdraw, true, vec![OLD]),
        ] {
            let result = apply(before, [Request::Step(edit, key(NEW))]);
            assert_eq!(result, (vec![succeeds], keys), "{edit:?}");
        }
    }

    #[test]
    fn an_operator_can_withdraw_only_a_key_that_is_held_back() {
        for (withdrawn, succeeds, keys) in [
            (NEW, true, vec![OLD]),
            (OLD, false, vec![NEW, OLD]),
            (OTHER, true, vec![NEW, OLD]),
        ] {
            let change = Change::Withdraw(key(withdrawn).fingerprint().to_string());
            let result = apply(using(NEW), [Request::Operator(change)]);
            assert_eq!(result, (vec![succeeds], keys), "{withdrawn}");
        }
    }

    /// The agent advises a rotation when this counter is high.
    #[test]
    fn replacing_the_only_key_by_itself_keeps_its_count_of_encrypted_packets() {
        let mut keys = ring(&[OLD]);
        keys.seal_datagram(&[0; 12], b"", &mut Vec::new());
        apply_by_hand(&mut keys, &Change::Replace(key(OLD))).unwrap();
        assert_eq!(keys.sealed_by_primary(), 1);
    }

    #[test]
    fn the_log_says_whether_a_removal_has_removed_a_key() {
        let remove = Request::Query {
            op: KeyOp::Remove,
            key: KeyBytes(key(NEW).to_wire()),
            rewrites: true,
        };
        assert_eq!(
            remove.what(false),
            format!("Removed key {}", key(NEW).fingerprint())
        );
        assert!(remove.what(true).starts_with("Nothing to remove"));
    }
}
