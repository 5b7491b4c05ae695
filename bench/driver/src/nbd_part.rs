//! The part of `BENCHMARKS.md` about NBD.

use crate::load::{Load, NBD_LARGE, NBD_SMALL};
use crate::machine::Environment;
use crate::markdown::{
    Column, by_load, dash, fixed, percent, runs_cell, table, targets_table, thousands, warnings,
};
use crate::row::{CLIENT, Row};
use crate::targets::{Figure::ServerEfficiency, judge_nbd};

/// Programs that this part does not use.
const UNUSED_PROGRAMS: [&str; 2] = ["Ceph", "qemu-storage-daemon"];

const METHOD: &str = "\
Every figure is a median over the runs, with `min` and `max` beside it. The systems take turns. CPU
is user and system time per IO. `server` is the process that the load generator talks to.
`all daemons` adds the chunkservers and the MDS. `client` is the load generator. With NBD, the
server and the client each pay for one copy through the socket. With a virtqueue, only the server
copies.

| system | what it is | load generator |
| --- | --- | --- |
| ogee-vhost | a volume of a cluster (3 replicas) through `ogee vhost-blk` | `ogee bench --vhost-socket` |
| ogee-nbd | the same volume through `ogee nbd serve`, UNIX socket, one connection | `ogee bench --nbd-socket` |
| ogee-nbd-file | a local file in the page cache through `ogee nbd serve --file`, without a cluster | the same |
| qemu-nbd-file | the same file through `qemu-nbd --cache=writeback --aio=io_uring` | the same |
| qemu-nbd-direct | the same file through `qemu-nbd --cache=none --aio=native` | the same |

The working set is written beforehand and fits into memory. Writes to the file are not flushed, so
they are not durable. Every write to the volume is durable on a majority. The load generator uses
one connection with simple replies. It sends all ready requests with one system call, and does not
inspect the data.

";

pub(crate) fn has(row: &Row) -> bool {
    loads().any(|load| load.name == row.load)
}

fn loads() -> impl Iterator<Item = &'static Load> {
    NBD_LARGE.iter().chain(&NBD_SMALL)
}

pub(crate) fn generated(environment: &Environment, rows: &[Row]) -> String {
    let title = "NBD beside vhost-blk and qemu-nbd";
    let mut text = environment.heading(title, |name| !UNUSED_PROGRAMS.contains(&name));
    text.push_str(METHOD);
    text.push_str(&targets_table(&judge_nbd(rows)));
    text + &by_load(loads(), rows, load_table) + &warnings(rows)
}

fn load_table(rows: &[&Row]) -> String {
    let extreme =
        |row: &Row, pick: fn(f64, f64) -> f64| row.server_cpu_runs().iter().copied().reduce(pick);
    let columns: &[Column<'_, &Row>] = &[
        ("system", &|r| r.system.clone()),
        ("IOPS", &|r| thousands(r.iops)),
        ("min", &|r| thousands(r.iops_min)),
        ("max", &|r| thousands(r.iops_max)),
        ("MiB/s", &|r| fixed(r.bytes_per_second() / f64::from(1 << 20), 0)),
        ("mean us", &|r| fixed(r.mean_us, 1)),
        ("p50", &|r| fixed(r.p50_us, 1)),
        ("p99", &|r| fixed(r.p99_us, 1)),
        ("server us/IO", &|r| fixed(r.server_cpu(), 2)),
        ("min", &|r| fixed(extreme(r, f64::min), 2)),
        ("max", &|r| fixed(extreme(r, f64::max), 2)),
        ("IOPS/CPU s of server", &|r| ServerEfficiency.of(r).map_or_else(dash, thousands)),
        ("all daemons us/IO", &|r| fixed(r.daemon_cpu(), 2)),
        ("client us/IO", &|r| fixed(r.cpu_us_per_io_by_process.get(CLIENT).copied(), 2)),
        ("foreign", &|r| percent(r.foreign_cpu)),
        ("runs", &|r| runs_cell(r)),
    ];
    table(rows, columns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::RANDWRITE_D32;
    use crate::row::NBD_SERVER;

    #[test]
    fn a_row_has_the_cpu_of_its_server_alone() {
        let load = NBD_SMALL[0];
        let row = Row {
            system: "some-nbd".to_owned(),
            load: load.name.to_owned(),
            block_bytes: load.block_bytes,
            iops: 25_600.0,
            cpu_us_per_io: Some(60.0),
            cpu_us_per_io_by_process: [
                (CLIENT.to_owned(), 10.0),
                (NBD_SERVER.to_owned(), 20.0),
                ("cs-1".to_owned(), 30.0),
            ]
            .into(),
            cpu_us_per_io_runs: [(NBD_SERVER.to_owned(), vec![19.0, 20.0, 22.5])].into(),
            runs: 3,
            ..Row::default()
        };
        assert!(has(&row) && !has(&Row { load: RANDWRITE_D32.name.to_owned(), ..Row::default() }));
        let facts =
            vec![("kernel".to_owned(), "K".to_owned()), ("Ceph".to_owned(), "C".to_owned())];
        let text = generated(&Environment { facts }, &[row]);
        assert!(text.contains("- kernel: K\n") && !text.contains("- Ceph"), "{text}");
        assert!(
            text.contains("| 100 |")
                && text.contains("| 20.00 | 19.00 | 22.50 | 50,000 | 50.00 | 10.00 |"),
            "{text}"
        );
        assert!(
            !text.contains(&format!("### {}", NBD_LARGE[0].name)),
            "a load without rows has no table"
        );
    }
}
