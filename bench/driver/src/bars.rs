//! The bars: what Ogee has to reach beside its peers, and whether it did in this run.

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
    /// Half are as fast.
    P50,
    /// 99 of 100 are as fast.
    P99,
    /// 999 of 1,000 are as fast.
    P999,
    /// CPU of all processes for each IO.
    Cpu,
    /// IOPS per CPU second of the daemon.
    DaemonEfficiency,
    /// CPU of all daemons.
    DaemonCpu,
    /// CPU of the server that the load generator talks to.
    ServerCpu,
    /// IOPS per CPU second of that server.
    ServerEfficiency,
    /// Flushes for 1,000 writes and replica.
    Flushes,
    /// Bytes to disk for each byte and replica.
    WriteAmplification,
    /// Resident memory of all daemons.
    Memory,
    /// One of the row's own.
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
pub(crate) struct Bar {
    /// What is judged, for people.
    what: String,
    system: &'static str,
    load: Load,
    /// The system whose figure ours is divided by. Absent: the figure itself is judged.
    peer: Option<&'static str>,
    figure: Figure,
    /// The least that counts as done.
    bar: f64,
    /// Where the product wants to be.
    aim: f64,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Verdict {
    pub(crate) what: String,
    pub(crate) bar: String,
    pub(crate) aim: String,
    /// The figure of this run; absent if it was not measured.
    pub(crate) measured: Option<String>,
    /// `holds`, `aim reached`, `misses by ..` or `not measured`.
    pub(crate) verdict: String,
}

/// What is judged of one of our systems against a peer, with the peer's name in it.
fn compared(
    what: &str,
    (ours, peer): (&'static str, &'static str),
    load: Load,
    figure: Figure,
    goals: (f64, f64),
) -> Bar {
    Bar::new(&format!("{what} ({}) against {peer}", load.name), ours, load, figure, goals)
        .beside(peer)
}

fn alone(what: &str, load: Load, figure: Figure, goals: (f64, f64)) -> Bar {
    Bar::new(&format!("{what} ({})", load.name), OGEE, load, figure, goals)
}

fn all() -> Vec<Bar> {
    use Figure::{Cpu, DaemonEfficiency, Flushes, Iops, P50, WriteAmplification};
    let ceph =
        |what, load, figure, goals| compared(what, (OGEE, CEPH_NOCACHE), load, figure, goals);
    let raw = |what, load, figure, goals| compared(what, (OGEE, RAW), load, figure, goals);
    let mut bars = vec![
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
    let null = "vhost-blk over nothing, IOPS per CPU second of the daemon";
    for load in NULL_LOADS {
        bars.push(compared(null, (OGEE_NULL, QSD_NULL), load, DaemonEfficiency, (1.0, 1.5)));
    }
    bars
}

/// NBD within 1.2 times of vhost-blk for large requests, and as good as qemu-nbd for small ones.
fn nbd() -> Vec<Bar> {
    use Figure::{DaemonCpu, Iops, ServerCpu, ServerEfficiency};
    let mut bars = vec![];
    for load in NBD_LARGE {
        for (what, figure, bar) in [
            ("IOPS", Iops, 1.0 / 1.2),
            ("CPU per IO of the server", ServerCpu, 1.2),
            ("CPU per IO of all daemons", DaemonCpu, 1.2),
        ] {
            let what = format!("{OGEE_NBD}, {what}");
            bars.push(compared(&what, (OGEE_NBD, OGEE_VHOST), load, figure, (bar, 1.0)));
        }
    }
    for load in NBD_SMALL {
        for ours in [OGEE_NBD_FILE, OGEE_NBD] {
            for peer in [QEMU_NBD_FILE, QEMU_NBD_DIRECT] {
                let what = format!("{ours}, IOPS per CPU second of the server");
                bars.push(compared(&what, (ours, peer), load, ServerEfficiency, (1.0, 1.5)));
            }
        }
    }
    bars
}

pub(crate) fn judge_nbd(rows: &[Row]) -> Vec<Verdict> {
    judge_all(nbd(), rows)
}

/// Every other bar with what these rows say of it.
pub(crate) fn judge(rows: &[Row]) -> Vec<Verdict> {
    judge_all(all(), rows)
}

pub(crate) fn judge_all(bars: Vec<Bar>, rows: &[Row]) -> Vec<Verdict> {
    bars.into_iter().map(|bar| bar.judge(rows)).collect()
}

impl Bar {
    pub(crate) fn new(
        what: &str,
        system: &'static str,
        load: Load,
        figure: Figure,
        (bar, aim): (f64, f64),
    ) -> Self {
        Self { what: what.to_owned(), system, load, peer: None, figure, bar, aim }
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
            Some(v) if reaches(v, self.aim) => "aim reached".to_owned(),
            Some(v) if reaches(v, self.bar) => "holds".to_owned(),
            Some(v) => {
                let short = if more { self.bar / v } else { v / self.bar };
                format!("**misses by a factor of {short:.2}**")
            }
        };
        let bar = show(self.bar);
        let aim = show(self.aim);
        Verdict { what: self.what, bar, aim, measured: measured.map(show), verdict }
    }
}

/// `8.3 x`, or `1/8.3` below one.
pub(crate) fn ratio(v: f64) -> String {
    match v {
        v if v >= 0.995 => format!("{v:.2} x"),
        v if v > 0.0 => format!("1/{:.2}", 1.0 / v),
        _ => "0".to_owned(),
    }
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
        all.iter().find(|v| v.what.starts_with(what)).expect("a bar")
    }

    #[test]
    fn ratios_read_like_the_table_of_bars() {
        assert_eq!(ratio(8.0), "8.00 x");
        assert_eq!(ratio(0.125), "1/8.00");
        assert_eq!(ratio(0.0), "0");
    }

    #[test]
    fn a_bar_holds_misses_or_was_not_measured() {
        let rows = vec![
            row(OGEE, RANDWRITE_D32, 9000.0, 100.0),
            row(CEPH_NOCACHE, RANDWRITE_D32, 1000.0, 400.0),
            row(OGEE, RANDWRITE_D1, 1000.0, 1.0),
            row(RAW, RANDWRITE_D1, 2000.0, 1.0),
            row(OGEE_NULL, NULL_LOADS[0], 1.0, 3.0),
            row(QSD_NULL, NULL_LOADS[0], 1.0, 2.0),
        ];
        let all = judge(&rows);
        assert_eq!(verdict(&all, "random write, IOPS").verdict, "holds");
        assert_eq!(verdict(&all, "random write, IOPS").measured.as_deref(), Some("9.00 x"));
        let cpu = verdict(&all, "random write, CPU");
        assert_eq!(
            (cpu.measured.as_deref(), &*cpu.verdict),
            (Some("1/4.00"), "**misses by a factor of 2.00**")
        );
        assert_eq!(verdict(&all, "random write at depth 1, median").verdict, "aim reached");
        assert_eq!(verdict(&all, "random write at depth 1, IOPS").verdict, "not measured");
        let null = verdict(&all, "vhost-blk over nothing");
        assert_eq!(
            (null.measured.as_deref(), &*null.verdict),
            (Some("1/2.00"), "**misses by a factor of 2.00**")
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
        assert_eq!(of("ogee-nbd, IOPS (nbd-128k-randread"), (Some("1/1.11"), "holds"));
        assert_eq!(
            of("ogee-nbd, CPU per IO of the server (nbd-128k-randread"),
            (Some("1.32 x"), "**misses by a factor of 1.10**")
        );
        assert_eq!(
            of("ogee-nbd, CPU per IO of all daemons (nbd-128k-randread"),
            (Some("1.00 x"), "aim reached")
        );
        let file = "ogee-nbd-file, IOPS per CPU second of the server (nbd-4k-randwrite-d32) against qemu-nbd";
        assert_eq!(of(&format!("{file}-direct")), (Some("2.00 x"), "aim reached"));
        assert_eq!(of(&format!("{file}-file")), (None, "not measured"));
    }

    #[test]
    fn every_bar_says_which_way_is_better() {
        for bar in all().into_iter().chain(nbd()).chain(crate::scale::bars()) {
            let stricter =
                if bar.figure.more_is_better() { bar.aim >= bar.bar } else { bar.aim <= bar.bar };
            assert!(stricter, "{bar:?}");
        }
    }
}
