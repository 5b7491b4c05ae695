//! Short runs of the programs `torture` and `mds-load`. Their make targets run them at full size.

use ogee_testkit::process::tied;

#[test]
fn an_mds_serves_simulated_chunkservers_through_a_dead_host_and_restarts() {
    let arguments = "--chunkservers 8 --disks-per-host 2 --volumes 100 --seconds 1 --outcomes-only";
    let status = tied(env!("CARGO_BIN_EXE_mds-load")).args(arguments.split(' ')).status().unwrap();
    assert!(status.success(), "the load ended with {status}");
}

#[test]
#[ignore = "needs root"]
fn clients_see_a_consistent_history_under_random_faults() {
    let status = tied(env!("CARGO_BIN_EXE_torture")).args(["--seconds", "45"]).status().unwrap();
    assert!(status.success(), "the torture ended with {status}");
}
