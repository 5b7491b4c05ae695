//! Performance targets: what Ogee must reach compared with its peers, and whether this run did.

use crate::ceph::CEPH_NOCACHE;
use crate::load::{
    Load, NBD_LARGE, NBD_SMALL, NULL_LOADS, RANDREAD_D1, RANDREAD_D32, RANDWRITE_D1, RANDWRITE_D32,
    SEQREAD, SEQWRITE,
};
use crate::nbd::{OGEE_NBD_FILE, QEMU_NBD_DIRECT, QEMU_NBD_FILE};
use crate::ogee::{OGEE, OGEE_NBD, OGEE_VHOST};
use crate::raw::RAW;
use crate::row::{Row, find};
use crate::vhost::{OGEE_NULL, QSD_NULL};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Figure {
    Iops,
    /// Median latency.
    P50,
    /// 99th percentile of latency.
    P99,
    /// 99.9th percentile of latency.
    P999,
    /// CPU time of all processes per IO.
    Cpu,
    /// IOPS per CPU second of the daemon.
    DaemonEfficiency,
    /// CPU of all daemons.
    DaemonCpu,
    /// CPU of the server that the load generator talks to.
    ServerCpu,
    /// IOPS per CPU second of that server.
    ServerEfficiency,
    /// Flushes per 1,000 writes and replica.
    Flushes,
    /// Bytes written to disk per byte of load and replica.
    WriteAmplification,
    /// Resident memory of all daemons.
    Memory,
    /// An entry of [`Row::figures`].
    Named(&'static str),
}

impl Figure {
    pub(crate) const fn more_is_better(self) -> bool {
        matches!(self, Self::Iops | Self::DaemonEfficiency | Self::ServerEfficiency)
    }

    pub(crate) fn of(self, row: &Row) -> Option<f64> {
        let positive = |v: f64| (v > 0.0).then_some(v);
        match self {
            Self::Iops => positive(row.iops),
            Self::P50 => positive(row.p50_us),
            Self::P99 => positive(row.p99_us),
            Self::P999 => positive(row.p999_us),
            Self::Cpu => row.cpu_us_per_io.and_then(positive),
            Self::DaemonEfficiency => row.daemon_cpu().and_then(positive).map(|us| 1e6 / us),
            Self::DaemonCpu => row.daemon_cpu().and_then(positive),
            Self::ServerCpu => row.server_cpu().and_then(positive),
            Self::ServerEfficiency => row.server_cpu().and_then(positive).map(|us| 1e6 / us),
            Self::Flushes => row.flushes_per_1000,
            Self::WriteAmplification => row.write_amplification,
            Self::Memory => row.rss_bytes.map(|bytes| bytes as f64),
            Self::Named(name) => row.figures.get(name).copied(),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// The label in the report.
    what: String,
    system: &'static str,
    load: Load,
    /// Our figure is divided by this system's. With `None`, the target is an absolute value.
    peer: Option<&'static str>,
    figure: Figure,
    /// The worst value that still meets the target.
    required: f64,
    /// A stricter value that we would like to reach.
    stretch_goal: f64,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Verdict {
    pub(crate) what: String,
    pub(crate) target: String,
    pub(crate) stretch_goal: String,
    /// `None` if this run did not measure it.
    pub(crate) measured: Option<String>,
    /// `met`, `stretch goal met`, `missed by ..` or `not measured`.
    pub(crate) verdict: String,
}

/// A target relative to a peer. Its label names the peer.
fn compared(
    what: &str,
    (ours, peer): (&'static str, &'static str),
    load: Load,
    figure: Figure,
    goals: (f64, f64),
) -> Target {
    Target::new(&format!("{what} ({}) against {peer}", load.name), ours, load, figure, goals)
        .beside(peer)
}

fn alone(what: &str, load: Load, figure: Figure, goals: (f64, f64)) -> Target {
    Target::new(&format!("{what} ({})", load.name), OGEE, load, figure, goals)
}

fn all() -> Vec<Target> {
    use Figure::{Cpu, DaemonEfficiency, Flushes, Iops, P50, WriteAmplification};
    let ceph =
        |what, load, figure, goals| compared(what, (OGEE, CEPH_NOCACHE), load, figure, goals);
    let raw = |what, load, figure, goals| compared(what, (OGEE, RAW), load, figure, goals);
    let mut targets = vec![
        ceph("random write, IOPS", RANDWRITE_D32, Iops, (8.0, 16.0)),
        ceph("random write, CPU per IO", RANDWRITE_D32, Cpu, (1.0 / 8.0, 1.0 / 16.0)),
        ceph("random write at depth 1, IOPS", RANDWRITE_D1, Iops, (5.0, 9.0)),
        raw("random write at depth 1, median latency", RANDWRITE_D1, P50, (4.5, 2.5)),
        ceph("random read, IOPS", RANDREAD_D32, Iops, (4.0, 7.0)),
        ceph("random read, CPU per IO", RANDREAD_D32, Cpu, (1.0 / 5.0, 1.0 / 10.0)),
        ceph("random read at depth 1, median latency", RANDREAD_D1, P50, (1.0 / 3.0, 1.0 / 5.0)),
        ceph("sequential write", SEQWRITE, Iops, (1.5, 2.5)),
        ceph("sequential read", SEQREAD, Iops, (1.1, 1.3)),
        alone("flushes per 1,000 writes and disk", RANDWRITE_D32, Flushes, (150.0, 60.0)),
        alone("bytes to disk per byte and replica", RANDWRITE_D32, WriteAmplification, (2.3, 2.1)),
        alone("bytes to disk per byte and replica", SEQWRITE, WriteAmplification, (2.05, 1.1)),
    ];
    let null = "vhost-blk on a null device, IOPS per CPU second of the daemon";
    for load in NULL_LOADS {
        targets.push(compared(null, (OGEE_NULL, QSD_NULL), load, DaemonEfficiency, (1.0, 1.5)));
    }
    targets
}

/// NBD must be within a factor of 1.2 of vhost-blk for large requests, and as efficient as qemu-nbd
/// for small ones.
fn nbd() -> Vec<Target> {
    use Figure::{DaemonCpu, Iops, ServerCpu, ServerEfficiency};
    let mut targets = vec![];
    for load in NBD_LARGE {
        for (what, figure, target) in [
            ("IOPS", Iops, 1.0 / 1.2),
            ("CPU per IO of the server", ServerCpu, 1.2),
            ("CPU per IO of all daemons", DaemonCpu, 1.2),
        ] {
            let what = format!("{OGEE_NBD}, {what}");
            targets.push(compared(&what, (OGEE_NBD, OGEE_VHOST), load, figure, (target, 1.0)));
        }
    }
    for load in NBD_SMALL {
        for ours in [OGEE_NBD_FILE, OGEE_NBD] {
            for peer in [QEMU_NBD_FILE, QEMU_NBD_DIRECT] {
                let what = format!("{ours}, IOPS per CPU second of the server");
                targets.push(compared(&what, (ours, peer), load, ServerEfficiency, (1.0, 1.5)));
            }
        }
    }
    targets
}

pub(crate) fn judge_nbd(rows: &[Row]) -> Vec<Verdict> {
    judge_all(nbd(), rows)
}

/// The verdicts for the main part of the report.
pub(crate) fn judge(rows: &[Row]) -> Vec<Verdict> {
    judge_all(all(), rows)
}

pub(crate) fn judge_all(targets: Vec<Target>, rows: &[Row]) -> Vec<Verdict> {
    targets.into_iter().map(|target| target.judge(rows)).collect()
}

impl Target {
    pub(crate) fn new(
        what: &str,
        system: &'static str,
        load: Load,
        figure: Figure,
        (required, stretch_goal): (f64, f64),
    ) -> Self {
        Self { what: what.to_owned(), system, load, peer: None, figure, required, stretch_goal }
    }

    pub(crate) fn beside(self, peer: &'static str) -> Self {
        Self { peer: Some(peer), ..self }
    }

    fn judge(self, rows: &[Row]) -> Verdict {
        let figure = |system| self.figure.of(find(rows, system, &self.load)?);
        let measured = match self.peer {
            None => figure(self.system),
            Some(peer) => figure(self.system).zip(figure(peer)).map(|(ours, theirs)| ours / theirs),
        };
        let show = |v: f64| if self.peer.is_some() { ratio(v) } else { format!("{v:.2}") };
        let more = self.figure.more_is_better();
        let reaches = |v: f64, goal: f64| if more { v >= goal } else { v <= goal };
        let verdict = match measured {
            None => "not measured".to_owned(),
            Some(v) if reaches(v, self.stretch_goal) => "stretch goal met".to_owned(),
            Some(v) if reaches(v, self.required) => "met".to_owned(),
            Some(v) => {
                let short = if more { self.required / v } else { v / self.required };
                format!("**missed by a factor of {short:.2}**")
            }
        };
        let target = show(self.required);
        let stretch_goal = show(self.stretch_goal);
        Verdict { what: self.what, target, stretch_goal, measured: measured.map(show), verdict }
    }
}

/// Formats a ratio as `8.30 x`. A small one gets a third decimal place.
pub(crate) fn ratio(v: f64) -> String {
    if v < 0.2 { format!("{v:.3} x") } else { format!("{v:.2} x") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{CLIENT, NBD_SERVER, Row, VHOST_SERVER};

    fn row(system: &str, load: Load, iops: f64, cpu: f64) -> Row {
        Row {
            system: system.to_owned(),
            load: load.name.to_owned(),
            iops,
            p50_us: 1e6 / iops,
            cpu_us_per_io: Some(cpu),
            cpu_us_per_io_by_process: [(CLIENT.to_owned(), 1.0)].into(),
            ..Row::default()
        }
    }

    fn verdict<'a>(all: &'a [Verdict], what: &str) -> &'a Verdict {
        all.iter().find(|v| v.what.starts_with(what)).expect("a target")
    }

    #[test]
    fn small_ratios_get_a_third_decimal_place() {
        assert_eq!(ratio(8.0), "8.00 x");
        assert_eq!(ratio(0.125), "0.125 x");
    }

    #[test]
    fn a_target_is_met_missed_or_not_measured() {
        let rows = vec![
            row(OGEE, RANDWRITE_D32, 9000.0, 100.0),
            row(CEPH_NOCACHE, RANDWRITE_D32, 1000.0, 400.0),
            row(OGEE, RANDWRITE_D1, 1000.0, 1.0),
            row(RAW, RANDWRITE_D1, 2000.0, 1.0),
            row(OGEE_NULL, NULL_LOADS[0], 1.0, 3.0),
            row(QSD_NULL, NULL_LOADS[0], 1.0, 2.0),
        ];
        let all = judge(&rows);
        assert_eq!(verdict(&all, "random write, IOPS").verdict, "met");
        assert_eq!(verdict(&all, "random write, IOPS").measured.as_deref(), Some("9.00 x"));
        let cpu = verdict(&all, "random write, CPU");
        assert_eq!(
            (cpu.measured.as_deref(), &*cpu.verdict),
            (Some("0.25 x"), "**missed by a factor of 2.00**")
        );
        assert_eq!(verdict(&all, "random write at depth 1, median").verdict, "stretch goal met");
        assert_eq!(verdict(&all, "random write at depth 1, IOPS").verdict, "not measured");
        let null = verdict(&all, "vhost-blk on a null device");
        assert_eq!(
            (null.measured.as_deref(), &*null.verdict),
            (Some("0.50 x"), "**missed by a factor of 2.00**")
        );
    }

    #[test]
    fn nbd_is_judged_by_its_server_and_by_all_daemons() {
        let served = |system, load, iops, server: (&str, f64)| {
            let mut row = row(system, load, iops, 101.0);
            row.cpu_us_per_io_by_process.insert(server.0.to_owned(), server.1);
            row
        };
        let rows = [
            served(OGEE_NBD, NBD_LARGE[0], 900.0, (NBD_SERVER, 33.0)),
            served(OGEE_VHOST, NBD_LARGE[0], 1000.0, (VHOST_SERVER, 25.0)),
            served(OGEE_NBD_FILE, NBD_SMALL[1], 1.0, (NBD_SERVER, 8.0)),
            served(QEMU_NBD_DIRECT, NBD_SMALL[1], 1.0, (NBD_SERVER, 16.0)),
        ];
        let all = judge_nbd(&rows);
        let of =
            |what: &str| (verdict(&all, what).measured.as_deref(), &*verdict(&all, what).verdict);
        assert_eq!(of("ogee-nbd, IOPS (nbd-128k-randread"), (Some("0.90 x"), "met"));
        assert_eq!(
            of("ogee-nbd, CPU per IO of the server (nbd-128k-randread"),
            (Some("1.32 x"), "**missed by a factor of 1.10**")
        );
        assert_eq!(
            of("ogee-nbd, CPU per IO of all daemons (nbd-128k-randread"),
            (Some("1.00 x"), "stretch goal met")
        );
        let file = "ogee-nbd-file, IOPS per CPU second of the server (nbd-4k-randwrite-d32) against qemu-nbd";
        assert_eq!(of(&format!("{file}-direct")), (Some("2.00 x"), "stretch goal met"));
        assert_eq!(of(&format!("{file}-file")), (None, "not measured"));
    }

    #[test]
    fn every_stretch_goal_is_at_least_as_strict_as_its_target() {
        for target in all().into_iter().chain(nbd()).chain(crate::scale::targets()) {
            let stricter = if target.figure.more_is_better() {
                target.stretch_goal >= target.required
            } else {
                target.stretch_goal <= target.required
            };
            assert!(stricter, "{target:?}");
        }
    }
}
