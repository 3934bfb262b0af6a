use std::cmp::Reverse;

use proptest::prelude::*;

use super::*;

fn node(name: &str) -> Option<Subject<'_>> {
    Some(Subject::Node(name))
}

fn sent(queue: &mut GossipQueue, size: usize, limit: u32) -> Vec<u8> {
    let mut packet = PacketBuilder::new(size, 0);
    queue.fill(&mut packet, limit, MessageSelection::ALL);
    packet.finish()
}

#[test]
fn a_new_message_reuses_the_buffer_of_a_replaced_one() {
    let mut queue = GossipQueue::default();
    let mut write = |name, text: &[u8]| {
        let handle = queue.write(Subject::Node(name), None, |out| out.extend_from_slice(text));
        let message = queue.message(handle);
        assert_eq!(message, text);
        message.as_ptr()
    };
    let replaced = write("a", b"older");
    write("a", b"newer");
    assert_eq!(write("b", b"new"), replaced);
    assert_ne!(write("c", b"new"), replaced);
}

#[test]
fn rewrite_replaces_the_older_message_even_with_a_stale_handle() {
    let mut queue = GossipQueue::default();
    let [x, y] = ["x", "y"].map(|name| queue.push(node(name), name.into(), None));
    let nowhere = QueueHandle {
        slot: 7,
        number: None,
    };
    for (handle, text) in [(x, "1"), (y, "2"), (nowhere, "3")] {
        let write = |out: &mut Vec<u8>| out.extend_from_slice(text.as_bytes());
        let new = queue.rewrite(handle, Subject::Node("x"), write);
        assert_eq!((queue.message(new), queue.len()), (text.as_bytes(), 2));
        assert_eq!((queue.message(x), new.slot), (&b""[..], x.slot));
    }
    assert_eq!(queue.message(y), b"y");
}

#[test]
fn a_detached_message_is_not_replaced_by_newer_ones_about_its_subject() {
    let mut queue = GossipQueue::default();
    queue.detach(Subject::Node("x"));
    queue.push(node("x"), b"old".to_vec(), None);
    queue.detach(Subject::Node("x"));
    for text in ["new", "newer"] {
        queue.push(node("x"), text.into(), None);
    }
    assert_eq!(queue.len(), 2);
    while !sent(&mut queue, 100, 2).is_empty() {}
    assert!(queue.by_subject.is_empty());
}

#[test]
fn a_message_is_reported_as_finished_at_the_retransmit_limit() {
    let mut queue = GossipQueue::default();
    queue.push(None, b"a".to_vec(), Some(Token(1)));
    for _ in 0..4 {
        assert!(queue.take_finished().is_empty());
        assert_eq!(sent(&mut queue, 100, 4), b"a");
    }
    assert_eq!(queue.take_finished(), [Token(1)]);
    assert!(queue.is_empty());
}

#[test]
fn a_message_is_sent_once_even_when_the_limit_is_zero() {
    let mut queue = GossipQueue::default();
    queue.push(None, b"a".to_vec(), None);
    assert_eq!(sent(&mut queue, 100, 0), b"a");
    assert!(queue.is_empty());
}

#[test]
fn a_newer_message_replaces_a_queued_one_with_the_same_subject() {
    let mut queue = GossipQueue::default();
    queue.push(node("x"), b"old".to_vec(), Some(Token(1)));
    sent(&mut queue, 100, 4);
    queue.push(node("x"), b"new".to_vec(), None);
    assert_eq!(queue.take_finished(), [Token(1)]);
    assert_eq!(queue.len(), 1);
    assert_eq!(sent(&mut queue, 100, 4), b"new");
    queue.push(Some(Subject::Refutation), b"no!".to_vec(), None);
    assert_eq!(queue.len(), 2);
}

#[test]
fn duplicates_reduce_retransmissions_down_to_the_minimum() {
    let x = Subject::Node("x");
    let sends = |copies_after: &[u32], least, token| {
        let mut queue = GossipQueue::default();
        queue.push(Some(x), b"a".to_vec(), token);
        queue.push(node("y"), vec![0; 200], None);
        for copies in copies_after {
            for _ in 0..*copies {
                queue.spare(x, 12, least, |_| true);
            }
            assert_eq!(sent(&mut queue, 100, 12), b"a");
        }
        let before = copies_after.len();
        before + (0..12).filter(|_| !sent(&mut queue, 100, 12).is_empty()).count()
    };

    assert_eq!(sends(&[0], 4, None), 12);
    assert_eq!(sends(&[3], 4, None), 9);
    assert_eq!(sends(&[1, 0, 5, 20], 4, None), 4);
    assert_eq!(sends(&[20], 12, None), 12);
    assert_eq!(sends(&[20], 0, None), 12, "copies do not count");
    assert_eq!(sends(&[20], 4, Some(Token(1))), 12, "somebody waits for it");

    // The last duplicate arrives when the reduced limit is already reached, and removes the message.
    let mut queue = GossipQueue::default();
    let [mut old, mut new] = [b"a", b"a"].map(|text| queue.push(Some(x), text.to_vec(), None));
    for _ in 0..9 {
        sent(&mut queue, 100, 12);
    }
    for _ in 0..9 {
        queue.spare(x, 12, 4, |bytes| bytes == b"b");
    }
    for _ in 0..9 {
        queue.spare_at(&mut old, || 12, 4);
    }

    queue.spare_at(&mut new, || 12, 4);
    queue.spare(x, 12, 4, |bytes| bytes == b"a");
    assert!(!queue.is_empty());
    queue.spare(x, 12, 4, |bytes| bytes == b"a");
    assert!(queue.is_empty() && queue.by_subject.is_empty());
}

#[test]
fn a_duplicate_saves_more_transmissions_with_a_higher_retransmit_limit() {
    let table = [
        (4, 4, 0),
        (8, 4, 0),
        (12, 4, 1),
        (16, 4, 2),
        (20, 4, 3),
        (12, 0, 0),
        (4, 1, 2),
    ];
    for (limit, least, expected) in table {
        assert_eq!(
            sends_saved_per_duplicate(limit, least),
            expected,
            "{limit} {least}"
        );
    }
}

#[test]
fn messages_are_ordered_by_transmit_count_then_length_then_age() {
    let mut queue = GossipQueue::default();
    queue.push(None, b"seen".to_vec(), None);
    sent(&mut queue, 100, 9);
    for text in ["aa", "bb", "cccc", "ddddddddd"] {
        queue.push(None, text.as_bytes().to_vec(), None);
    }
    // Of 25 bytes, the CRC takes 5 and the compound header 2. That leaves 18, and each message needs 2 extra.
    let packet = sent(&mut queue, 25, 9);
    assert_eq!(packet, [&[7, 2, 0, 9, 0, 4][..], b"ddddddddd", b"cccc"].concat());
    let packet = sent(&mut queue, 16, 9);
    assert_eq!(packet, [&[7, 2, 0, 2, 0, 2][..], b"bb", b"aa"].concat()[..]);
    // All have been sent once now.
    assert_eq!(sent(&mut queue, 13, 9), b"cccc".as_slice());
}

#[test]
fn an_oversized_message_is_dropped_without_counting_as_backlog() {
    let mut queue = GossipQueue::default();
    let has_backlog = |queue: &mut GossipQueue| {
        let mut packet = PacketBuilder::new(100, 0);
        queue.fill(&mut packet, 9, MessageSelection::ALL)
    };
    queue.push(None, vec![0; 100], None);
    assert!(!has_backlog(&mut queue), "no next packet has room for it");
    assert!(queue.is_empty());
    for _ in 0..2 {
        queue.push(None, vec![1; 60], None);
    }
    assert!(has_backlog(&mut queue));
}

#[test]
fn pruning_drops_the_most_transmitted_messages() {
    let mut queue = GossipQueue::default();
    queue.push(node("x"), b"old".to_vec(), Some(Token(3)));
    sent(&mut queue, 100, 9);
    queue.push(None, b"new".to_vec(), None);
    assert_eq!(queue.prune(1), 1);
    assert_eq!(queue.take_finished(), [Token(3)]);
    assert_eq!(sent(&mut queue, 100, 9), b"new");
}

#[derive(Clone, Debug)]
enum Op {
    Push(Option<u8>, usize),
    Fill(usize, u32, MessageSelection),
    Prune(usize),
}

fn selection() -> impl Strategy<Value = MessageSelection> {
    let turn = prop::option::of((0..2u32).prop_map(|which| (which, 2)));
    let lane = (1..4u32, 0..3u32, turn).prop_map(|(lanes, lane, turn)| Lane {
        lanes,
        lane: lane % lanes,
        turn,
    });
    let share = Share { percent: 75, most: 2 };
    let part = prop::sample::select(vec![Part::All, Part::Early(share), Part::Rest(share)]);
    (part, prop::option::of(lane)).prop_map(|(part, lane)| MessageSelection { part, lane })
}

fn op() -> impl Strategy<Value = Op> {
    // A message fits either every packet size of the test, or none.
    let len = prop_oneof![9 => 1..12usize, 1 => Just(60)];
    prop_oneof![
        6 => (prop::option::of(0..6u8), len).prop_map(|(subject, len)| Op::Push(subject, len)),
        3 => (20..60usize, 0..4u32, selection()).prop_map(|(size, limit, selection)| Op::Fill(size, limit, selection)),
        1 => (0..8usize).prop_map(Op::Prune),
    ]
}

/// A naive model of the queue. Each item has its sequence number, length, transmit count and subject.
#[derive(Default)]
struct Model {
    items: Vec<(u64, usize, u32, Option<u8>)>,
    finished: Vec<Token>,
}

impl Model {
    fn end(&mut self, which: impl Fn(&(u64, usize, u32, Option<u8>)) -> bool) {
        let ended = self.items.extract_if(.., |item| which(item));
        self.finished.extend(ended.map(|(number, ..)| Token(number)));
    }

    fn push(&mut self, number: u64, subject: Option<u8>, len: usize) {
        self.end(|item| subject.is_some() && item.3 == subject);
        self.items.push((number, len, 0, subject));
    }

    fn fill(&mut self, packet: &mut PacketBuilder, limit: u32, selection: MessageSelection) {
        let longest = packet.whole();
        self.end(|item| item.1 > longest);
        self.items
            .sort_by_key(|&(number, len, transmits, _)| (transmits, Reverse(len), Reverse(number)));

        let mut retired = Vec::new();
        for item in &mut self.items {
            let is_early = item.2 < 2 && 100 * item.2 < 75 * limit;
            let is_part = match selection.part {
                Part::All => true,
                Part::Early(_) => is_early,
                Part::Rest(_) => !is_early,
            };
            let is_lane = selection.lane.is_none_or(|lane| {
                let turn = lane.turn.map_or(item.2 / lane.lanes, |(which, of)| {
                    which + item.2 / lane.lanes / of * of
                });
                item.2 == turn * lane.lanes + lane.lane
            });
            let may = is_part && is_lane;
            if may && packet.push(&vec![item.0 as u8; item.1]) {
                item.2 += 1;
                retired.extend((item.2 >= limit).then_some(item.0));
            }
        }

        self.end(|item| retired.contains(&item.0));
    }

    fn prune(&mut self, keep: usize) {
        self.items
            .sort_by_key(|&(number, len, transmits, _)| (transmits, Reverse(len), Reverse(number)));
        let ended = self.items.split_off(keep.min(self.items.len()));
        self.finished
            .extend(ended.iter().map(|(number, ..)| Token(*number)));
    }
}

proptest! {
    #[test]
    fn the_queue_behaves_like_a_naive_sorted_list(ops in prop::collection::vec(op(), 1..60)) {
        let (mut queue, mut model) = (GossipQueue::new(7), Model::default());
        for (number, op) in (0..).zip(ops) {
            match op {
                Op::Push(subject, len) => {
                    let name = subject.map(|subject| format!("n{subject}"));
                    queue.push(name.as_deref().and_then(node), vec![number as u8; len], Some(Token(number)));
                    model.push(number, subject, len);
                }
                Op::Fill(size, limit, selection) => {
                    let mut packets = [PacketBuilder::new(size, 0), PacketBuilder::new(size, 0)];
                    queue.fill(&mut packets[0], limit, selection);
                    model.fill(&mut packets[1], limit, selection);
                    let [real, expected] = packets.map(|packet| packet.finish());
                    prop_assert_eq!(real, expected);
                }
                Op::Prune(keep) => {
                    queue.prune(keep);
                    model.prune(keep);
                }
            }

            let mut finished = queue.take_finished();
            finished.sort();
            model.finished.sort();
            prop_assert_eq!(finished, std::mem::take(&mut model.finished));
            prop_assert_eq!(queue.len(), model.items.len());

            // The indexes have no stale entries.
            let subjects = model.items.iter().filter(|item| item.3.is_some()).count();
            prop_assert_eq!(queue.by_subject.len(), subjects);
            prop_assert_eq!(queue.slots.iter().flatten().count(), queue.len());
            prop_assert_eq!(queue.order.values().map(RankGroup::len).sum::<usize>(), queue.len());
            prop_assert!(queue.order.values().all(|run| !run.is_empty()));
        }
    }
}
