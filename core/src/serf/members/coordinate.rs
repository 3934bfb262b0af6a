//! Network coordinates: each node has a position in a Euclidean space, and the distance between two nodes estimates
//! their round-trip time.
//!
//! The algorithm is Vivaldi (Dabek et al., SIGCOMM 2004) with the height, adjustment, latency filter and
//! gravity that Serf adds (Ledlie et al., NSDI 2007). The parameters and the update rule are in
//! docs/internals/protocol.md#b13-network-coordinates. All values are in seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::wire::WireCoordinate;

const DIMENSIONS: usize = 8;
const ERROR_MAX: f64 = 1.5;
/// Vivaldi's `c_e`, which limits how much one sample changes the error estimate.
const ERROR_GAIN: f64 = 0.25;
/// Vivaldi's `c_c`, which limits how far one sample moves the coordinate.
const COORDINATE_GAIN: f64 = 0.25;
/// The number of recent samples over which the adjustment term is averaged.
const ADJUSTMENT_WINDOW: usize = 20;
const HEIGHT_MIN: f64 = 1e-5;
const LATENCY_FILTER_LEN: usize = 3;
/// The distance from the origin, in seconds, at which gravity moves a node by one second per update.
const GRAVITY_RHO: f64 = 150.0;
/// Smaller values count as zero, which avoids divisions by zero.
const ZERO_THRESHOLD: f64 = 1e-6;
/// Longer round-trip times are rejected as implausible.
const RTT_MAX: Duration = Duration::from_secs(10);

/// The coordinate with which every node starts.
pub const ORIGIN: WireCoordinate = WireCoordinate {
    vec: [0.0; DIMENSIONS],
    error: ERROR_MAX,
    adjustment: 0.0,
    height: HEIGHT_MIN,
};

/// The estimated round trip between two coordinates in seconds, rounded down to whole nanoseconds.
pub fn distance(a: &WireCoordinate, b: &WireCoordinate) -> f64 {
    let raw = raw_distance(a, b);
    let adjusted = raw + a.adjustment + b.adjustment;
    let seconds = if adjusted > 0.0 { adjusted } else { raw };
    let nanos = (seconds * 1e9) as i64;
    (nanos / 1_000_000_000) as f64 + (nanos % 1_000_000_000) as f64 / 1e9
}

fn raw_distance(a: &WireCoordinate, b: &WireCoordinate) -> f64 {
    magnitude(&difference(&a.vec, &b.vec)) + a.height + b.height
}

fn difference(a: &[f64; DIMENSIONS], b: &[f64; DIMENSIONS]) -> [f64; DIMENSIONS] {
    std::array::from_fn(|i| a[i] - b[i])
}

fn magnitude(vec: &[f64; DIMENSIONS]) -> f64 {
    vec.iter().map(|x| x * x).sum::<f64>().sqrt()
}

fn is_finite(coordinate: &WireCoordinate) -> bool {
    let scalars = [coordinate.error, coordinate.adjustment, coordinate.height];
    coordinate.vec.iter().chain(&scalars).all(|x| x.is_finite())
}

/// The coordinate of this node, and the last known coordinates of other nodes.
#[derive(Debug)]
pub struct Coordinates {
    own: WireCoordinate,
    adjustment_samples: [f64; ADJUSTMENT_WINDOW],
    next_sample: usize,
    peers: BTreeMap<Arc<str>, Peer>,
    resets: u64,
    rng: Xoshiro256PlusPlus,
}

#[derive(Debug)]
struct Peer {
    coordinate: WireCoordinate,
    /// The last round-trip times to this peer. Their median is used, so that a single outlier has no effect.
    rtts: Vec<f64>,
}

impl Coordinates {
    /// Starts with this node at the origin.
    pub fn new(rng: Xoshiro256PlusPlus) -> Self {
        Coordinates {
            own: ORIGIN,
            adjustment_samples: [0.0; ADJUSTMENT_WINDOW],
            next_sample: 0,
            peers: BTreeMap::new(),
            resets: 0,
            rng,
        }
    }

    /// The coordinate of this node.
    pub fn own(&self) -> &WireCoordinate {
        &self.own
    }

    /// The last known coordinate of another node.
    pub fn of(&self, name: &str) -> Option<&WireCoordinate> {
        self.peers.get(name).map(|peer| &peer.coordinate)
    }

    /// The number of other nodes whose coordinate is known.
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// Returns true if no coordinate of another node is known.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// The number of times that this node's coordinate became invalid and was reset.
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Forgets a node that is no longer a member.
    pub fn forget(&mut self, name: &str) {
        self.peers.remove(name);
    }

    /// Updates this node's coordinate from one round trip to a node with the coordinate `other`. Returns the
    /// distance by which it has moved, in seconds, or `None` if the coordinate or the round-trip time is
    /// invalid.
    pub fn observe(&mut self, name: &Arc<str>, other: &WireCoordinate, rtt: Duration) -> Option<f64> {
        if !is_finite(other) || rtt > RTT_MAX {
            return None;
        }
        let before = self.own;
        let rtt = self.median_rtt(name, other, rtt.as_secs_f64());
        self.update_vivaldi(other, rtt);
        self.update_adjustment(other, rtt);
        self.update_gravity();
        if !is_finite(&self.own) {
            self.own = ORIGIN;
            self.adjustment_samples = [0.0; ADJUSTMENT_WINDOW];
            self.next_sample = 0;
            self.resets += 1;
        }
        Some(distance(&before, &self.own))
    }

    fn median_rtt(&mut self, name: &Arc<str>, other: &WireCoordinate, rtt: f64) -> f64 {
        let peer = self.peers.entry(Arc::clone(name)).or_insert_with(|| Peer {
            coordinate: *other,
            rtts: Vec::with_capacity(LATENCY_FILTER_LEN + 1),
        });
        peer.coordinate = *other;
        peer.rtts.push(rtt);
        if peer.rtts.len() > LATENCY_FILTER_LEN {
            peer.rtts.remove(0);
        }
        let mut sorted = peer.rtts.clone();
        sorted.sort_by(f64::total_cmp);
        sorted[sorted.len() / 2]
    }

    fn update_vivaldi(&mut self, other: &WireCoordinate, rtt: f64) {
        let rtt = rtt.max(ZERO_THRESHOLD);
        let dist = distance(&self.own, other);
        let wrongness = (dist - rtt).abs() / rtt;
        let total = (self.own.error + other.error).max(ZERO_THRESHOLD);
        let weight = self.own.error / total;
        self.own.error =
            (ERROR_GAIN * weight * wrongness + self.own.error * (1.0 - ERROR_GAIN * weight)).min(ERROR_MAX);
        self.apply_force(COORDINATE_GAIN * weight * (rtt - dist), other);
    }

    fn update_adjustment(&mut self, other: &WireCoordinate, rtt: f64) {
        self.adjustment_samples[self.next_sample] = rtt - raw_distance(&self.own, other);
        self.next_sample = (self.next_sample + 1) % ADJUSTMENT_WINDOW;
        self.own.adjustment = self.adjustment_samples.iter().sum::<f64>() / (2.0 * ADJUSTMENT_WINDOW as f64);
    }

    /// Pulls this node towards the origin, so that the coordinates of the whole cluster do not drift away.
    fn update_gravity(&mut self) {
        let dist = distance(&ORIGIN, &self.own);
        let force = -(dist / GRAVITY_RHO).powi(2);
        self.apply_force(force, &ORIGIN);
    }

    fn apply_force(&mut self, force: f64, other: &WireCoordinate) {
        let apart = difference(&self.own.vec, &other.vec);
        let mag = magnitude(&apart);
        let (unit, separate) = if mag > ZERO_THRESHOLD {
            (apart.map(|x| x / mag), true)
        } else {
            (self.random_direction(), false)
        };
        for (own, unit) in self.own.vec.iter_mut().zip(unit) {
            *own += unit * force;
        }
        if separate {
            let height = (self.own.height + other.height) * force / mag + self.own.height;
            self.own.height = height.max(HEIGHT_MIN);
        }
    }

    /// A random unit vector, to separate two nodes with the same coordinate.
    fn random_direction(&mut self) -> [f64; DIMENSIONS] {
        let random: [f64; DIMENSIONS] = std::array::from_fn(|_| self.rng.random_range(-0.5..0.5));
        let mag = magnitude(&random);
        if mag > ZERO_THRESHOLD {
            return random.map(|x| x / mag);
        }
        std::array::from_fn(|i| if i == 0 { 1.0 } else { 0.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn node(seed: u64) -> Coordinates {
        Coordinates::new(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// The mean relative error of the estimates after `rounds` in which each node pings a random peer.
    fn mean_error(rtt: impl Fn(usize, usize) -> f64, n: usize, rounds: usize, seed: u64) -> f64 {
        let names: Vec<Arc<str>> = (0..n).map(|i| Arc::from(format!("n{i}"))).collect();
        let mut nodes: Vec<Coordinates> = (0..n).map(|i| node(seed * 100 + i as u64)).collect();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        for _ in 0..rounds {
            for i in 0..n {
                let j = (i + 1 + rng.random_range(0..n - 1)) % n;
                let other = *nodes[j].own();
                nodes[i].observe(&names[j], &other, Duration::from_secs_f64(rtt(i, j)));
            }
        }
        let pairs = (0..n).flat_map(|i| (0..n).filter(move |&j| j != i).map(move |j| (i, j)));
        let errors: Vec<f64> = pairs
            .map(|(i, j)| (distance(nodes[i].own(), nodes[j].own()) - rtt(i, j)).abs() / rtt(i, j))
            .collect();
        errors.iter().sum::<f64>() / errors.len() as f64
    }

    #[test]
    fn coordinates_converge_on_line_and_grid_topologies_as_in_serf() {
        // The thresholds of Serf's own coordinate tests: 0.31 % for a line of 10, 0.16 % for a grid of 25. A
        // single run varies by a factor of three with its seed, so the mean of several runs is checked.
        let over_seeds = |rtt: &dyn Fn(usize, usize) -> f64, n| {
            (0..8).map(|seed| mean_error(rtt, n, 1000, seed)).sum::<f64>() / 8.0
        };
        let line = over_seeds(&|i, j| 0.010 * (i as f64 - j as f64).abs(), 10);
        assert!(line < 0.0031, "line: {line}");
        let place = |i: usize| ((i % 5) as f64, (i / 5) as f64);
        let grid = |i: usize, j: usize| {
            let ((a, b), (c, d)) = (place(i), place(j));
            0.010 * ((a - c).powi(2) + (b - d).powi(2)).sqrt()
        };
        let grid = over_seeds(&grid, 25);
        assert!(grid < 0.0016, "grid: {grid}");
    }

    #[test]
    fn the_median_filter_removes_a_single_rtt_outlier() {
        let mut own = node(1);
        let name: Arc<str> = Arc::from("x");
        let filtered: Vec<f64> = [0.2, 0.1, 9.0, 0.3]
            .map(|rtt| own.median_rtt(&name, &ORIGIN, rtt))
            .into();
        assert_eq!(filtered, [0.2, 0.2, 0.2, 0.3]);
    }

    #[test]
    fn an_invalid_coordinate_or_rtt_is_rejected_without_effect() {
        let mut own = node(1);
        let name: Arc<str> = Arc::from("x");
        let bad = WireCoordinate {
            height: f64::NAN,
            ..ORIGIN
        };
        assert_eq!(own.observe(&name, &bad, Duration::from_millis(1)), None);
        assert_eq!(own.observe(&name, &ORIGIN, Duration::from_secs(11)), None);
        assert_eq!((own.own(), own.of("x")), (&ORIGIN, None));
    }

    #[test]
    fn the_first_update_matches_the_vivaldi_formula() {
        // Both nodes are at the origin, so the weight is 0.5 and the estimate 20 us. The measured time is 10
        // ms.
        let mut own = node(1);
        own.observe(&Arc::from("x"), &ORIGIN, Duration::from_millis(10));
        let wrong = (2e-5f64 - 0.01).abs() / 0.01;
        let error = 0.25 * 0.5 * wrong + 1.5 * (1.0 - 0.25 * 0.5);
        assert!((own.own().error - error).abs() < 1e-15);
        let force = 0.25 * 0.5 * (0.01 - 2e-5);
        let sample = 0.01 - (force + 2e-5);
        assert!((own.own().adjustment - sample / 40.0).abs() < 1e-12);
        assert!((magnitude(&own.own().vec) - force).abs() < 1e-6);
    }

    #[test]
    fn the_vivaldi_adjustment_is_ignored_unless_the_adjusted_distance_is_positive() {
        for (adjustment, expected) in [(0.25, 0.75), (-0.25, 0.25), (-0.5, 0.5), (-1.0, 0.5)] {
            let flat = WireCoordinate {
                height: 0.0,
                ..ORIGIN
            };
            let other = WireCoordinate {
                height: 0.5,
                adjustment,
                ..ORIGIN
            };
            assert_eq!(distance(&flat, &other), expected);
        }
    }

    #[test]
    fn only_a_peers_last_coordinate_and_last_three_rtt_samples_are_used() {
        let mut own = node(1);
        let name: Arc<str> = Arc::from("x");
        let moved = WireCoordinate {
            height: 0.5,
            ..ORIGIN
        };
        let filtered = [9.0, 9.0, 9.0, 0.1, 0.1].map(|rtt| own.median_rtt(&name, &ORIGIN, rtt));
        assert_eq!(filtered[3..], [9.0, 0.1]);
        assert!(own.observe(&name, &moved, RTT_MAX).is_some());
        assert_eq!(own.of("x"), Some(&moved));
    }

    #[test]
    fn height_adjustment_and_gravity_match_the_vivaldi_formulas() {
        let mut own = node(1);
        own.own.vec[0] = 3.0;
        own.own.height = 0.5;
        own.update_adjustment(&ORIGIN, 4.5 + HEIGHT_MIN);
        own.update_adjustment(&ORIGIN, 6.5 + HEIGHT_MIN);
        assert!((own.own.adjustment - (1.0 + 3.0) / 40.0).abs() < 1e-12);

        // The round trip is as estimated, so only gravity moves the node.
        let estimate = distance(&own.own, &ORIGIN);
        own.observe(&Arc::from("x"), &ORIGIN, Duration::from_secs_f64(estimate));
        let force = -(3.6025_f64 / 150.0).powi(2);
        assert!((own.own.vec[0] - (3.0 + force)).abs() < 1e-7, "{:?}", own.own);
        assert!(
            (own.own.height - (0.5 + 0.5 * force / 3.0)).abs() < 1e-7,
            "{:?}",
            own.own
        );
    }

    #[test]
    fn nodes_with_the_same_coordinate_move_in_different_directions() {
        let [one, other] = [1, 2].map(|seed| {
            let mut own = node(seed);
            own.observe(&Arc::from("x"), &ORIGIN, Duration::from_millis(10));
            own.own().vec
        });
        assert!(magnitude(&difference(&one, &other)) > 1e-4);
    }

    #[test]
    fn a_coordinate_that_overflows_is_reset_to_the_origin() {
        let mut own = node(1);
        let far = WireCoordinate {
            vec: [f64::MAX; DIMENSIONS],
            ..ORIGIN
        };
        own.observe(&Arc::from("x"), &far, Duration::from_millis(1));
        assert_eq!((own.own(), own.resets()), (&ORIGIN, 1));
        own.observe(&Arc::from("y"), &ORIGIN, Duration::from_millis(1));
        assert_eq!(own.resets(), 1);
    }
}
