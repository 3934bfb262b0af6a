//! A round that visits each of `n` places once, in a random order, without a list of them.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// Steps from a random place by a random stride that is coprime to the number of places.
#[derive(Debug, Default)]
pub(super) struct Round {
    places: usize,
    at: usize,
    stride: usize,
    left: usize,
}

impl Round {
    /// The next place below `places`, which must not be 0. A new round begins when that number changes.
    pub fn next(&mut self, rng: &mut Xoshiro256PlusPlus, places: usize) -> usize {
        if self.left == 0 || self.places != places {
            let mut strides = rng.random_range(1..=places)..;
            *self = Round {
                places,
                at: rng.random_range(0..places),
                stride: strides.find(|&stride| gcd(stride, places) == 1).unwrap_or(1),
                left: places,
            };
        }
        self.left -= 1;
        self.at = (self.at + self.stride) % places;
        self.at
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
    fn each_round_visits_each_place_once() {
        let (mut rng, mut round) = (Xoshiro256PlusPlus::seed_from_u64(1), Round::default());
        for places in (1..100).flat_map(|places| [places; 3]) {
            let mut visited: Vec<usize> = (0..places).map(|_| round.next(&mut rng, places)).collect();
            visited.sort_unstable();
            assert!(visited.into_iter().eq(0..places), "{places}");
        }
    }
}
