//! Nodes of the MDS: numbers are never reused, and a folder keeps its own.

use crate::cluster::nodes;
use crate::cluster::nodes::NodeCommand;
use crate::cluster::rows::MdsNodeRow;
use crate::command::Command;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::test_machine::TestMachine;
use ogee_common::limits::MDS_NODES_MAX;

fn run(b: &mut TestMachine, command: NodeCommand) -> Result<CommandOutcome, CommandRefusal> {
    b.run(Command::MdsNode(command))
}

fn join(b: &mut TestMachine, node: u32, instance: u8, addr: &str) -> Result<u32, CommandRefusal> {
    match run(b, NodeCommand::Join { node, instance: [instance; 16], addr: addr.into() })? {
        CommandOutcome::MdsNode(number) => Ok(number),
        other => panic!("{other:?}"),
    }
}

/// Nodes 1 and 7, as configurations may number them.
fn seeded() -> TestMachine {
    let mut b = TestMachine::empty();
    assert_eq!(join(&mut b, 0, 9, "a:9"), Err(CommandRefusal::NotFormed));
    let row = |n: u8| MdsNodeRow { addr: format!("a:{n}"), instance: [n; 16], removed: false };
    run(&mut b, NodeCommand::Seed { nodes: vec![(1, row(1)), (7, row(7))] }).expect("seeded");
    run(&mut b, NodeCommand::Seed { nodes: vec![(3, row(3))] }).expect("nothing");
    b
}

fn numbers(b: &TestMachine) -> Vec<(u32, bool)> {
    let roster = b.read(|tx| Ok(nodes::roster(tx)?));
    roster.into_iter().map(|(number, row)| (number, row.removed)).collect()
}

#[test]
fn a_data_folder_gets_one_number_and_no_number_is_given_twice() {
    let mut b = seeded();
    assert_eq!(join(&mut b, 0, 9, "a:9"), Ok(8), "above all that were ever used");
    assert_eq!(join(&mut b, 0, 9, "b:9"), Ok(8), "it asked before, and listens elsewhere now");
    assert_eq!(join(&mut b, 8, 9, "b:9"), Ok(8));
    run(&mut b, NodeCommand::Remove { node: 8 }).expect("removed");
    run(&mut b, NodeCommand::Remove { node: 8 }).expect("repeated");
    assert_eq!(join(&mut b, 0, 9, "b:9"), Err(CommandRefusal::MdsNodeRemoved(8)));
    assert_eq!(join(&mut b, 8, 9, "b:9"), Err(CommandRefusal::MdsNodeRemoved(8)));
    assert_eq!(join(&mut b, 0, 10, "b:9"), Ok(9));
    assert_eq!(
        join(&mut b, 7, 11, "b:9"),
        Err(CommandRefusal::MdsNodeRemoved(7)),
        "another folder has that number"
    );
    assert_eq!(join(&mut b, 99, 11, "b:9"), Err(CommandRefusal::NoSuchMdsNode(99)));
    assert_eq!(numbers(&b), [(1, false), (7, false), (8, true), (9, false)]);
}

#[test]
fn the_last_node_stays_and_there_is_a_limit() {
    let mut b = seeded();
    assert_eq!(run(&mut b, NodeCommand::Remove { node: 2 }), Err(CommandRefusal::NoSuchMdsNode(2)));
    run(&mut b, NodeCommand::Remove { node: 1 }).expect("removed");
    assert_eq!(run(&mut b, NodeCommand::Remove { node: 7 }), Err(CommandRefusal::LastMdsNode(7)));
    for n in 1..u8::try_from(MDS_NODES_MAX).expect("few") {
        join(&mut b, 0, 100 + n, "a:1").expect("joined");
    }
    assert_eq!(join(&mut b, 0, 99, "a:1"), Err(CommandRefusal::TooManyMdsNodes));
}
