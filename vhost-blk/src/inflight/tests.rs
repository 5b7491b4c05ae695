//! Death at every step of a request, seen by a back end that maps the memory anew; memory that is
//! not ours.

use super::*;
use proptest::prelude::*;
use std::collections::VecDeque;

const SEVEN: Identity = Identity { layer: 7, holder: 0 };

fn area(queues: u16, size: u16) -> (VhostUserInflight, File) {
    InflightArea::create(queues, size, SEVEN).expect("new memory")
}

fn record(message: &VhostUserInflight, file: &File, index: usize) -> QueueRecord {
    let copy = file.try_clone().expect("a descriptor");
    InflightArea::map(message, copy, SEVEN)
        .expect("our own memory")
        .record(index)
        .expect("a queue of it")
}

#[test]
fn new_memory_has_nothing_in_flight_wherever_the_ring_stands() {
    let (message, file) = area(3, 128);
    assert_eq!((message.num_queues, message.queue_size, message.mmap_offset), (3, 128, 0));
    for (index, used) in [(0, 0), (1, 500), (2, u16::MAX)] {
        assert_eq!(record(&message, &file, index).recover(used, 128), [0_u16; 0]);
    }
    let mapped = InflightArea::map(&message, file, SEVEN).expect("our own memory");
    assert!(mapped.record(3).is_none());
}

#[test]
fn every_step_of_an_answer_may_be_the_last() {
    for (steps, ring) in (0..4).flat_map(|steps| [(steps, 8), (steps, 64)]) {
        let (message, file) = area(1, 8);
        let mut dead = record(&message, &file, 0);
        dead.recover(65_535, ring);
        let mut used: u16 = 65_535;
        for head in [5, 2, 7] {
            dead.taken(head);
        }
        if steps >= 1 {
            dead.answering(2);
        }
        if steps >= 2 {
            used = used.wrapping_add(1); // the used ring, which is guest memory
        }
        if steps >= 3 {
            dead.answered(2, used);
        }
        drop(dead);
        let mut next = record(&message, &file, 0);
        let expected: &[u16] = if steps >= 2 { &[5, 7] } else { &[5, 2, 7] };
        assert_eq!(next.recover(used, ring), expected, "died after step {steps}");
        assert_eq!(next.recover(used, ring), expected, "and died again before anything");
        next.taken(2);
        assert_eq!(
            record(&message, &file, 0).recover(used, ring).last(),
            Some(&2),
            "a later chain comes after the old ones"
        );
    }
}

/// A ring that the record cannot note by head: only a back end that knows both layouts continues
/// with it.
#[test]
fn a_longer_ring_has_a_layout_of_its_own() {
    let (message, file) = area(2, 8);
    let version = || {
        let mut bytes = [0; 2];
        file.read_exact_at(&mut bytes, 8).expect("a header");
        u16::from_ne_bytes(bytes)
    };
    let mut long = record(&message, &file, 0);
    assert_eq!((long.recover(7, 1024), version(), long.entries()), (vec![], BY_SLOT, 8));
    [1000, 3, 500].into_iter().for_each(|head| long.taken(head));
    long.taken(1024);
    assert_eq!(record(&message, &file, 0).recover(7, 1024), [1000, 3, 500]);
    // The driver has reset the device, and the front end has kept the memory: these were requests
    // of another ring.
    assert_eq!((record(&message, &file, 0).recover(7, 8), version()), (vec![], BY_HEAD));
    let mut short = record(&message, &file, 0);
    short.recover(7, 8);
    short.taken(3);
    assert_eq!(record(&message, &file, 0).recover(7, 16), [0_u16; 0]);
    assert_eq!(record(&message, &file, 0).recover(7, 8), [0_u16; 0]);
}

/// QEMU says the queue size that it has asked with, and a back end may have made something else of
/// it.
#[test]
fn memory_of_another_shape_than_the_message_says_is_used_as_it_is() {
    let (message, file) = area(2, 64);
    for (num_queues, queue_size) in [(2, 128), (2, 32), (1, 1024), (2, 0)] {
        let said = VhostUserInflight { num_queues, queue_size, ..message };
        let mut record = record(&said, &file, 0);
        assert_eq!((record.entries(), record.recover(0, 64)), (64, vec![]));
    }
    // Memory of the front end's own, which no back end has set up.
    let zeros = File::from(memfd_create("t", MemfdFlags::ALLOW_SEALING).expect("a memfd"));
    zeros.set_len(2 * message.mmap_size).expect("room");
    fcntl_add_seals(&zeros, SealFlags::SHRINK).expect("seals");
    let said = VhostUserInflight { mmap_size: 2 * message.mmap_size, ..message };
    let mut first = record(&said, &zeros, 1);
    first.recover(0, 64);
    first.taken(63);
    assert_eq!(record(&said, &zeros, 1).recover(0, 64), [63]);
}

#[test]
fn foreign_memory_is_refused() {
    let (message, file) = area(2, 64);
    let with = |change: fn(&mut VhostUserInflight)| {
        let mut changed = message;
        change(&mut changed);
        InflightArea::map(&changed, file.try_clone().expect("a descriptor"), SEVEN)
            .expect_err("not our memory")
    };
    assert!(matches!(with(|m| m.num_queues = 65), InflightError::Shape { .. }));
    assert!(matches!(with(|m| m.num_queues = 3), InflightError::Size { .. }));
    assert!(matches!(with(|m| m.mmap_size = 100), InflightError::Size { .. }));
    assert!(matches!(with(|m| m.mmap_size = u64::MAX), InflightError::Short { .. }));
    assert!(matches!(with(|m| m.mmap_offset = 4096), InflightError::Short { .. }));
    assert!(matches!(with(|m| m.mmap_offset = u64::MAX), InflightError::Short { .. }));
    assert!(matches!(with(|m| m.mmap_offset = 1), InflightError::Short { .. }));
    let unsealed = File::from(memfd_create("t", MemfdFlags::ALLOW_SEALING).expect("a memfd"));
    unsealed.set_len(message.mmap_size).expect("room");
    assert!(matches!(InflightArea::map(&message, unsealed, SEVEN), Err(InflightError::NotSealed)));
    let plain = tempfile::tempfile().expect("a file");
    plain.set_len(message.mmap_size).expect("room");
    assert!(matches!(InflightArea::map(&message, plain, SEVEN), Err(InflightError::NotSealed)));
    for (at, value) in [(8, 3_u16), (record_bytes(64) + 8, 3), (record_bytes(64) + 10, 128)] {
        let (message, file) = area(2, 64);
        file.write_all_at(&value.to_ne_bytes(), at as u64).expect("room");
        assert!(
            matches!(InflightArea::map(&message, file, SEVEN), Err(InflightError::Layout { .. })),
            "{value} at {at}"
        );
    }
}

#[test]
fn memory_of_a_guest_that_had_something_else_is_refused() {
    let (message, file) = area(2, 8);
    let map =
        |identity| InflightArea::map(&message, file.try_clone().expect("a descriptor"), identity);
    let served = |holder| Identity { layer: 7, holder };
    let eight = Identity { layer: 8, holder: 0 };
    assert!(matches!(map(eight), Err(InflightError::Mismatch(IdentityMismatch::Layer))));
    map(Identity::default()).expect("a device that has no number");
    map(served(3)).expect("the same volume, and nothing more is known");
    map(served(3)).expect("the next daemon");
    assert!(matches!(map(served(5)), Err(InflightError::Mismatch(IdentityMismatch::Written))));
    map(served(3)).expect("the refusal has changed nothing");
    // Memory without a stamp.
    file.write_all_at(&[0; 8], 0).expect("room");
    file.write_all_at(&[0; 8], record_bytes(8) as u64).expect("room");
    map(eight).expect("nobody knows better");
    map(SEVEN).expect_err("now it is known");
}

#[derive(Debug, Clone)]
enum Step {
    Take,
    Answer(prop::sample::Index),
    /// Dies this many steps into an answer.
    Die(prop::sample::Index, u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => Just(Step::Take),
        3 => any::<prop::sample::Index>().prop_map(Step::Answer),
        1 => (any::<prop::sample::Index>(), 0..3_u8).prop_map(|(i, n)| Step::Die(i, n)),
    ]
}

proptest! {
    /// Against a list: what was taken and is not in the used ring is what a successor finds, in
    /// order.
    #[test]
    fn a_successor_finds_exactly_what_is_unanswered(
        steps in prop::collection::vec(step(), 1..300),
        start: u16,
        spread in prop::sample::select(vec![1_u16, 3, 2047]),
    ) {
        let (message, file) = area(1, 16);
        let ring = (16 * spread).next_power_of_two();
        let mut used = start;
        let mut free: VecDeque<u16> = (0..16).map(|i| i * spread).collect();
        let mut open: Vec<u16> = Vec::new();
        let mut live = record(&message, &file, 0);
        live.recover(used, ring);
        for step in steps {
            match step {
                Step::Take => {
                    if let Some(head) = free.pop_front() {
                        live.taken(head);
                        open.push(head);
                    }
                }
                Step::Answer(which) if !open.is_empty() => {
                    let head = open.remove(which.index(open.len()));
                    live.answering(head);
                    used = used.wrapping_add(1);
                    live.answered(head, used);
                    free.push_back(head);
                }
                Step::Die(which, depth) => {
                    if depth > 0 && !open.is_empty() {
                        let at = which.index(open.len());
                        live.answering(open[at]);
                        if depth > 1 {
                            used = used.wrapping_add(1);
                            free.push_back(open.remove(at));
                        }
                    }
                    live = record(&message, &file, 0);
                    prop_assert_eq!(&live.recover(used, ring), &open);
                }
                Step::Answer(_) => {}
            }
        }
    }

    /// Whatever the memory holds, the heads are of the ring, once each.
    #[test]
    fn garbage_gives_heads_of_the_ring(
        bytes in prop::collection::vec(any::<u8>(), 16 + 16 * 16),
        used: u16,
        ring in prop::sample::select(vec![8_u16, 16, 32, 32_768]),
    ) {
        let (message, file) = area(1, 16);
        let mut record = record(&message, &file, 0);
        for (at, byte) in bytes.iter().enumerate() {
            record.store(at, *byte);
        }
        // Else everything is void.
        record.store(VERSION_AT, if ring > 16 { BY_SLOT } else { BY_HEAD });
        let heads = record.recover(used, ring);
        let mut unique = heads.clone();
        unique.sort_unstable();
        unique.dedup();
        prop_assert_eq!(unique.len(), heads.len());
        prop_assert!(heads.iter().all(|head| *head < ring));
        prop_assert_eq!(record.recover(used, ring), heads);
    }
}
