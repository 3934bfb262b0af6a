//! Iterates over the indices `0..n` in a random order, in constant memory. Each round yields each index once.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// Starts at a random index, and steps by a random stride that is coprime to the number of indices.
#[derive(Debug, Default)]
pub(super) struct RandomOrder {
    len: usize,
    index: usize,
    stride: usize,
    remaining: usize,
}

impl RandomOrder {
    /// Returns the next index below `len`, which must not be 0. A new round begins when `len` changes.
    pub fn next(&mut self, rng: &mut Xoshiro256PlusPlus, len: usize) -> usize {
        if self.remaining == 0 || self.len != len {
            let mut strides = rng.random_range(1..=len)..;
            *self = RandomOrder {
                len,
                index: rng.random_range(0..len),
                stride: strides.find(|&stride| gcd(stride, len) == 1).unwrap_or(1),
                remaining: len,
            };
        }
        self.remaining -= 1;
        self.index = (self.index + self.stride) % len;
        self.index
    }
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_random_order_yields_each_index_once_per_round() {
        let (mut rng, mut round) = (Xoshiro256PlusPlus::seed_from_u64(1), RandomOrder::default());
        for len in (1..100).flat_map(|len| [len; 3]) {
            let mut visited: Vec<usize> = (0..len).map(|_| round.next(&mut rng, len)).collect();
            visited.sort_unstable();
            assert!(visited.into_iter().eq(0..len), "{len}");
        }
    }
}
