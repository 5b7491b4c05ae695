//! The control law on the model of three hosts. The model is deterministic.

use super::control::Sharing;
use super::model::{Hardware, Model, SECOND, Score, Writer};

/// 400 Mbit/s.
const THIN: Hardware = Hardware { link_rate: 48, one_way: 150, disk_rate: 500, flush: 700 };
const FAR: Hardware = Hardware { link_rate: 120, one_way: 15_000, ..THIN };
const SLOW_DISK: Hardware = Hardware { link_rate: 3000, disk_rate: 130, ..THIN };
const SLOW_FLUSH: Hardware = Hardware { flush: 10_000, ..SLOW_DISK };

const COPY: Writer = Writer {
    sharing: Some(Sharing::Equal),
    bytes: 1 << 20,
    depth: 16,
    run: 16,
    starts_at: 0,
    clock_error: 0,
};
const QUIET: Writer = Writer { bytes: 4096, depth: 1, run: 1, ..COPY };

fn scores<const N: usize>(hardware: Hardware, writers: [Writer; N]) -> [Score; N] {
    Model::new(hardware, &writers).measure(5..15).try_into().expect("one for each")
}

fn unlimited(writer: Writer) -> Writer {
    Writer { sharing: None, ..writer }
}

#[track_caller]
fn assert_percent(part: Score, whole: Score, percent: u64) {
    assert!(100 * part.bytes >= percent * whole.bytes, "{part:?} of {whole:?}");
}

#[test]
fn a_volume_alone_loses_nothing_and_its_queue_does_not_grow_with_its_depth() {
    for hardware in [THIN, FAR, SLOW_DISK, SLOW_FLUSH] {
        let alone = Writer { sharing: Some(Sharing::Alone), ..COPY };
        let [before] = scores(hardware, [unlimited(alone)]);
        for depth in [16, 256] {
            let [now] = scores(hardware, [Writer { depth, ..alone }]);
            assert_percent(now, before, 95);
            assert!(now.longest < 3 * SECOND / 2, "{now:?}");
        }
    }
}

#[test]
fn small_writes_pass_a_neighbour_that_keeps_most_of_its_speed() {
    for (hardware, neighbour, kept_percent) in [
        (THIN, COPY, 85),
        (THIN, Writer { run: 1, ..COPY }, 85),
        (Hardware { link_rate: 12, ..THIN }, Writer { depth: 512, ..QUIET }, 85),
        (SLOW_DISK, COPY, 70),
    ] {
        let [quiet_before, busy_before] = scores(hardware, [QUIET, neighbour].map(unlimited));
        let [quiet, busy] = scores(hardware, [QUIET, neighbour]);
        assert_percent(quiet, quiet_before, 800);
        assert_percent(busy, busy_before, kept_percent);
    }
}

#[test]
fn a_deep_latecomer_takes_neither_the_link_nor_the_queue_for_its_base() {
    for clock_error in [0, SECOND / 3] {
        let late = Writer { depth: 256, starts_at: 3 * SECOND / 2, clock_error, ..COPY };
        let [first, second, quiet] = scores(THIN, [COPY, late, QUIET]);
        assert_percent(first, second, 33);
        assert_percent(second, first, 33);
        assert!(quiet.longest < SECOND / 5, "{quiet:?}");
    }
}

#[test]
fn bulk_work_gives_way_but_does_not_starve() {
    let restore = Writer { sharing: Some(Sharing::Yielding), ..COPY };
    for hardware in [Hardware { link_rate: 120, ..THIN }, SLOW_DISK] {
        let [guest, bulk] = scores(hardware, [COPY, restore]);
        assert_percent(guest, bulk, 150);
        assert_percent(bulk, guest, 10);
    }
}

#[test]
fn the_window_follows_a_path_that_becomes_longer_and_shorter() {
    let mut model = Model::new(THIN, &[COPY, QUIET]);
    let near = model.measure(1..5);
    model.hardware.one_way = 10_000;
    assert_percent(model.measure(20..24)[0], near[0], 70);
    model.hardware = THIN;
    assert_percent(model.measure(34..38)[1], near[1], 70);
}

#[test]
fn the_queue_grows_no_faster_than_the_number_of_busy_volumes() {
    let [a, b, c, d] = [0, 1, 2, 3].map(|n| Writer { starts_at: n * SECOND * 3 / 10, ..COPY });
    for hardware in [THIN, SLOW_DISK] {
        let [beside_one, one] = scores(hardware, [QUIET, a]);
        let [beside_four, four @ ..] = scores(hardware, [QUIET, a, b, c, d]);
        assert_percent(beside_four, beside_one, 20);
        for each in four {
            assert_percent(each, one, 20);
        }
    }
}

#[test]
fn guests_with_32_small_requests_lose_nothing() {
    let guests = [Writer { depth: 32, ..QUIET }; 2];
    let [with, without] = [guests, guests.map(unlimited)].map(|all| scores(SLOW_FLUSH, all));
    assert_percent(with[0], without[0], 97);
    assert_percent(with[1], without[1], 97);
}
