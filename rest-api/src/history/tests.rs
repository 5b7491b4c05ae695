//! The history, with a clock that the tests choose.

use super::*;
use ogee_proto::load::latency_bucket;
use ogee_proto::mds::VolumeLoad;
use std::os::unix::fs::MetadataExt;

/// The start of an interval in every ring.
const START: u64 = 20_000 * DAY_SECONDS;

fn writes(per_second: u64, micros: u64) -> Sample {
    let mut latencies = vec![0; latency_bucket(micros)];
    latencies.push(3 * per_second);
    Sample::of_volume(&VolumeLoad { writes: per_second, latencies, ..Default::default() })
}

fn known(values: &[Option<f32>]) -> Vec<f32> {
    values.iter().flatten().copied().collect()
}

#[test]
fn all_files_together_stay_below_one_gib() {
    assert!(RINGS.iter().map(|(_, shape)| shape.file_bytes()).sum::<u64>() < 1 << 30);
}

#[test]
fn coarser_ranges_show_averages_and_the_percentiles_of_all_ios_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let history = History::open(folder.path()).unwrap();
    // In five minutes, a volume is busy once, slow once, and otherwise idle.
    for tick in 0..=30 {
        let samples = match tick {
            0 => vec![(Series::Volume(7), writes(2900, 100)), (Series::Volume(8), writes(1, 1))],
            1 => vec![(Series::Volume(7), writes(100, 50_000))],
            _ => vec![],
        };
        history.record(START + tick * SAMPLE_SECONDS, &samples).unwrap();
    }
    let history = History::open(folder.path()).unwrap();
    let hour = history.read(Series::Volume(7), TimeRange::Hour, 0..=START + 300).unwrap();
    assert_eq!(known(&hour.write_iops)[..3], [2900.0, 100.0, 0.0]);
    assert_eq!(hour.write_iops[0], None, "the time before the first measurement is a gap");
    let week = history.read(Series::Volume(7), TimeRange::Week, 0..=START + 300).unwrap();
    assert_eq!(known(&week.write_iops), [100.0, 0.0]);
    assert!((64.0..128.0).contains(&known(&week.median_micros)[0]));
    assert!((32_768.0..65_536.0).contains(&known(&week.p99_micros)[0]));
}

#[test]
fn a_frame_is_not_shown_for_another_turn_of_its_ring() {
    let folder = tempfile::tempdir().unwrap();
    let history = History::open(folder.path()).unwrap();
    history.record(START, &[(Series::Cluster, writes(5, 1))]).unwrap();
    let seen_at =
        |now| known(&history.read(Series::Cluster, TimeRange::Hour, 0..=now).unwrap().write_iops);
    assert_eq!(seen_at(START + 3599), [5.0]);
    assert!(seen_at(START + 3600).is_empty() && seen_at(START - 3600).is_empty());
}

#[test]
fn the_busiest_volumes_are_kept_if_there_are_too_many() {
    let folder = tempfile::tempdir().unwrap();
    let history = History::open(folder.path()).unwrap();
    let samples =
        Vec::from_iter((1..=VOLUMES_MAX + 1).map(|id| (Series::Volume(id), writes(id, 1))));
    history.record(START, &samples).unwrap();
    let iops = |id| {
        known(&history.read(Series::Volume(id), TimeRange::Hour, 0..=START).unwrap().write_iops)
    };
    assert_eq!([1, 2, VOLUMES_MAX + 1].map(iops), [[0.0], [2.0], [10_001.0]]);
}

#[test]
fn a_pool_that_fills_steadily_gets_a_date_even_if_a_disk_is_added() {
    const MIB: u64 = 1 << 20;
    for mib_per_tick in [0, 1] {
        let folder = tempfile::tempdir().unwrap();
        let history = History::open(folder.path()).unwrap();
        for tick in 0..=20 {
            let capacity = if tick < 10 { 100 * MIB } else { 200 * MIB };
            let mut sample = Sample::default();
            sample.add_capacity(capacity - tick * mib_per_tick * MIB, capacity);
            history.record(START + tick * SAMPLE_SECONDS, &[(Series::Pool("p"), sample)]).unwrap();
        }
        let view = history.read(Series::Pool("p"), TimeRange::Year, 0..=START + 200).unwrap();
        let is_right = view.full_unix_seconds.map(|full| full.abs_diff(START + 2000) <= 1);
        assert_eq!(is_right, (mib_per_tick > 0).then_some(true), "{:?}", view.full_unix_seconds);
    }
}

/// `make bench ONLY=history` runs this with `OGEE_HISTORY_DAYS=8`, which fills the rings for
/// volumes completely.
#[test]
fn ten_thousand_busy_volumes_fit() {
    let days = std::env::var("OGEE_HISTORY_DAYS").map_or(0, |days| days.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let history = History::open(folder.path()).unwrap();
    let volumes = (1..=VOLUMES_MAX).map(Series::Volume);
    let series = volumes.chain((1..=1000).map(Series::Disk));
    let samples = Vec::from_iter(series.map(|series| (series, writes(100, 500))));
    // One measurement in each of the week's intervals fills them, and then an hour in full.
    let end = START + days * DAY_SECONDS;
    let last_hour = (end..end + 3600).step_by(10).take(if days > 0 { 360 } else { 2 });
    for unix_seconds in (START..end).step_by(300).chain(last_hour) {
        history.record(unix_seconds, &samples).unwrap();
    }
    let week = history.read(Series::Volume(5000), TimeRange::Week, 0..=end).unwrap();
    let files = std::fs::read_dir(folder.path()).unwrap().map(|it| it.unwrap().metadata().unwrap());
    let bytes: u64 = files.map(|file| file.blocks() * 512).sum();
    println!("{} MiB on disk", bytes >> 20);
    assert!(bytes < 1 << 30 && known(&week.write_iops).contains(&100.0));
}
