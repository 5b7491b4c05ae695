//! A volume moves between two pools under a guest that verifies what it writes.
//!
//! `make test-all ONLY=pool-moves` runs the trial. `OGEE_MOVES` is its number of moves; by default
//! 20.

use crate::migrate::cluster_with_guest;
use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::second_pool::SecondPool;
use ogee_vm_tests::hammer::{Flood, Hammer};
use ogee_vm_tests::migrate::move_guest;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

fn move_volume(cluster: &Cluster, turn: usize) -> Result<()> {
    let pool = ["fast", "default"][turn % 2];
    cluster.ok(&["volume", "move", "vm1", "--pool", pool])?;
    ensure!(cluster.json(&["volume", "show", "vm1"])?["pool"] == pool, "move {turn} has not ended");
    Ok(())
}

/// The daemon that was killed, the one that is upgraded and the one that the guest leaves all know
/// the volume only from before its move.
#[test]
#[ignore = "needs QEMU"]
fn trial_no_daemon_takes_a_move_for_a_rollback() -> Result<()> {
    let mut cluster = cluster_with_guest("pool-moves-hosts")?;
    let _pool = SecondPool::start(&mut cluster, "fast", 1)?;
    let socket = cluster.path("here.sock");
    let first = cluster.serve_on("vm1", &socket)?;
    let mut vm = Vm::boot("pool-moves-here", &QemuDisk::of(&first))?;
    let hammer = Hammer::start(&mut vm, "pool-moves-hosts")?;

    move_volume(&cluster, 0)?;
    first.kill();
    let restarted = cluster.serve_on("vm1", &socket)?;
    hammer.goes_on(&mut vm)?;

    move_volume(&cluster, 1)?;
    let upgraded = cluster.serve_with("vm1", &socket, &["--upgrade"])?;
    restarted.handed_over()?;
    hammer.goes_on(&mut vm)?;

    move_volume(&cluster, 2)?;
    let destination = cluster.serve_with("vm1", &cluster.path("there.sock"), &["--incoming"])?;
    let mut there = Vm::start_incoming("pool-moves-there", &QemuDisk::of(&destination))?;
    move_guest(&mut vm, &mut there, &cluster.path("stream"))?;
    hammer.goes_on(&mut there)?;
    vm.quit()?;
    upgraded.stop()?;

    move_volume(&cluster, 3)?;
    hammer.goes_on(&mut there)?;
    hammer.finish(&mut there)?;
    there.power_off()?;
    destination.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "needs QEMU"]
fn trial_twenty_moves_cost_a_verifying_guest_no_error() -> Result<()> {
    let moves = std::env::var("OGEE_MOVES").map_or(Ok(20), |text| text.parse())?;
    let mut cluster = cluster_with_guest("pool-moves")?;
    let _pool = SecondPool::start(&mut cluster, "fast", 3)?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("pool-moves", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "pool-moves")?;
    let flood = Flood::start(&mut vm, 3)?;
    cluster.ok(&["snapshot", "create", "vm1@before"])?;
    let before = cluster.checksum("vm1@before")?;
    let at_rest = hammer.longest_round(&mut vm)?;
    for turn in 0..moves {
        move_volume(&cluster, turn)?;
        hammer.goes_on(&mut vm)?;
    }
    flood.finish(&mut vm)?;
    let longest = hammer.finish(&mut vm)?;
    ensure!(cluster.checksum("vm1@before")? == before, "the snapshot has changed");
    println!(
        "the guest's longest write, flush and read: {longest:?}; before the moves: {at_rest:?}"
    );
    let log = backend.output().text();
    let pauses = log.split("pause_ms=").skip(1).map(|rest| rest.split_whitespace().next());
    let pauses: Vec<u64> = pauses.flatten().map(str::parse).collect::<Result<_, _>>()?;
    println!(
        "{moves} moves, {} pauses, longest {} ms",
        pauses.len(),
        pauses.iter().max().unwrap_or(&0)
    );
    ensure!(pauses.len() >= moves, "the daemon has not logged each pause");
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
