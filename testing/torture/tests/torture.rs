//! A short run of the program `torture`. `make torture` runs it for longer, with any seed.

use ogee_testkit::process::tied;

#[test]
#[ignore = "needs root"]
fn clients_see_a_consistent_history_under_random_faults() {
    let status = tied(env!("CARGO_BIN_EXE_torture")).args(["--seconds", "45"]).status().unwrap();
    assert!(status.success(), "the torture ended with {status}");
}
