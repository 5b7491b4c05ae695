//! Measures the cost of a replicated 4 KiB write: three processes on one runtime, 1 or 16 groups.
//!
//! `cargo run --release -p ogee-raft --example depth -- DIR [SECONDS]`. Prints writes per second,
//! total CPU per write, latency, and each disk's flushes per 1,000 writes.

mod support;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ogee_common::clock;
use ogee_raft::{RaftGroup, Wal, WalOptions};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use support::{Book, initialize, runtime, start};

fn cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("procfs");
    let fields =
        stat.rsplit(')').next().expect("a name in brackets").split_whitespace().skip(11).take(2);
    Duration::from_millis(fields.map(|f| f.parse::<u64>().expect("a number")).sum::<u64>() * 10)
}

async fn measure(leaders: &[RaftGroup], wals: &[Wal], depth: usize, span: Duration) {
    let command = Bytes::from(vec![7; 4096]);
    let flushes = || wals.iter().map(|w| w.stats().flushes).sum::<u64>();
    let begin = clock::now();
    let cpu_before = cpu();
    let flushes_before = flushes();
    let mut latencies = Vec::new();
    let mut next = 0;
    let mut calls = FuturesUnordered::new();
    loop {
        while calls.len() < depth && begin.elapsed() < span {
            let sent = clock::now();
            let call = leaders[next % leaders.len()].propose(command.clone(), None);
            next += 1;
            calls.push(async move {
                call.await.expect("applied");
                sent.elapsed()
            });
        }
        match calls.next().await {
            Some(latency) => latencies.push(latency),
            None => break,
        }
    }
    let took = begin.elapsed();
    let spent = cpu() - cpu_before;
    let writes = latencies.len() as f64;
    latencies.sort_unstable();
    let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
    println!(
        "groups {:2}  depth {depth:3}: {:7.0} writes/s  {:5.1} us CPU/write  p50 {:?}  p99 {:?}  {:.0} flushes/1000/disk",
        leaders.len(),
        writes / took.as_secs_f64(),
        spent.as_secs_f64() * 1e6 / writes,
        at(50),
        at(99),
        (flushes() - flushes_before) as f64 * 1000.0 / 3.0 / writes,
    );
}

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = args.next().expect("a directory");
    let span = Duration::from_secs(args.next().map_or(3, |s| s.parse().expect("seconds")));
    for groups in [1, 16] {
        let place = Path::new(&dir).join(format!("groups-{groups}"));
        std::fs::create_dir_all(&place).expect("create directory");
        runtime().block_on(async {
            let book = Arc::new(Book::default());
            let mut wals = Vec::new();
            let mut first = Vec::new();
            for process in 1..=3 {
                let (wal, opened) =
                    start(process, &place, groups, WalOptions::default(), book.clone(), |c| c)
                        .await;
                wals.push(wal);
                first = if process == 1 { opened } else { first };
            }
            for group in &first {
                initialize(group).await;
                let mut state = group.state();
                state.wait_for(|s| s.is_leader).await.expect("leads");
                while group.read_barrier().await.is_err() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            for depth in [1, 8, 32, 128] {
                measure(&first, &wals, depth, span).await;
            }
        });
    }
}
