//! Reads the big-endian fields of a stored entry.

use fyrd_core::serf::lamport::MAX_LTIME;

/// True if this Lamport time can be genuine. Peers can push a clock beyond [`MAX_LTIME`] by one
/// [`MAX_LTIME_STEP`] at a time, but cannot realistically reach twice that value.
///
/// [`MAX_LTIME_STEP`]: fyrd_core::serf::lamport::MAX_LTIME_STEP
pub(in crate::snapshot) fn is_plausible_ltime(ltime: u64) -> bool {
    ltime <= 2 * MAX_LTIME
}

/// Reads the fields of an entry one after the other.
pub(in crate::snapshot) struct Cursor<'a>(pub &'a [u8]);

impl<'a> Cursor<'a> {
    pub fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_be_bytes)
    }
}
