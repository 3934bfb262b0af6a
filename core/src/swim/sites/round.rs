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
    pub fn next(&mut self, rng: &mut Xoshiro256PlusPlus, places: usize) -> usize {
        if self.remaining == 0 || self.len != places {
            let mut strides = rng.random_range(1..=places)..;
            *self = RandomOrder {
                len: places,
                index: rng.random_range(0..places),
                stride: strides.find(|&stride| gcd(stride, places) == 1).unwrap_or(1),
                remaining: places,
            };
        }
        self.remaining -= 1;
        self.index = (self.index + self.stride) % places;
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
    fn each_round_yields_each_index_once() {
        let (mut rng, mut round) = (Xoshiro256PlusPlus::seed_from_u64(1), RandomOrder::default());
        for places in (1..100).flat_map(|places| [places; 3]) {
            let mut visited: Vec<usize> = (0..places).map(|_| round.next(&mut rng, places)).collect();
            visited.sort_unstable();
            assert!(visited.into_iter().eq(0..places), "{places}");
        }
    }
}
