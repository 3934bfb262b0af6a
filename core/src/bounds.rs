//! Limits of the list of members. All other limits are constants beside the code that enforces them.

/// The highest incarnation that an accusation may name, unless the member's known incarnation is higher.
///
/// An honest incarnation grows by one for each refutation or change of tags, so it stays far below this
/// limit. The numbers above the limit are left for refutations. Below the limit an accusation may raise the
/// incarnation by any amount. If such jumps were limited, one forged accusation could raise a member so far
/// that members which missed the accusation would refuse the member's next messages.
pub const MAX_INCARNATION: u32 = 1 << 31;

/// The incarnation of an alive message may exceed [`MAX_INCARNATION`] by this number, or the known
/// incarnation if that is higher. This is enough to refute any accusation, and too small to reach the largest
/// number.
pub const MAX_INCARNATION_STEP: u32 = 1 << 16;

/// The highest number of members in the list. The limit keeps invented names from filling the memory.
pub const MAX_MEMBERS: usize = 1 << 17;

/// The highest number of pings that this node relays for peers at a time. Each relay lasts one probe timeout,
/// so this also limits the rate.
pub const MAX_RELAYS: usize = 512;

/// The maximum number of witnesses kept for a suspicion: members whose connections the suspect's host has refused, too.
/// By default, declaring a failure takes one fewer. Members rebroadcast only the accusations of the witnesses that they
/// keep, and each witness must learn of enough others.
pub(crate) const MAX_WITNESSES: usize = 3;

/// The maximum number of address conflicts that are checked at a time. Each check costs a few pings, and takes a probe
/// timeout.
pub const MAX_ADDRESS_DISPUTES: usize = 64;

/// The highest number of exchanges that one join runs at the same time.
pub(crate) const MAX_PARALLEL_JOINS: usize = 8;
