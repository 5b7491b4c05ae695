//! The MDS roster: node numbers, addresses, and which nodes were removed.
//!
//! Invariants: a number is assigned to one data directory and never reused, so rows of removed
//! nodes stay. A directory gets the same number on every retry. The rows do not say which nodes
//! vote; the leader derives the Raft membership from them.

use crate::Step;
use crate::cluster::rows::MdsNodeRow;
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::{Counter, CounterRow};
use crate::tx::{RowError, Tx};
use ogee_common::limits::MDS_NODES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All nodes by number, including removed ones.
pub type Roster = BTreeMap<u32, MdsNodeRow>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeCommand {
    /// Writes the initial roster. A no-op if one exists.
    Seed { nodes: Vec<(u32, MdsNodeRow)> },
    /// Assigns a number if `node` is 0; otherwise updates that node's address.
    Join { node: u32, instance: [u8; 16], addr: String },
    /// Removes a node permanently.
    Remove { node: u32 },
}

/// Carries out a command. Fails with `MdsNodeRemoved`, `NoSuchMdsNode`, `LastMdsNode` or
/// `TooManyMdsNodes`, or with `NotFormed` before there are rows.
pub fn run(tx: &mut Tx<'_>, command: &NodeCommand) -> Step {
    match command {
        NodeCommand::Seed { nodes } => seed(tx, nodes),
        NodeCommand::Join { node, instance, addr } => join(tx, *node, *instance, addr),
        NodeCommand::Remove { node } => remove(tx, *node),
    }
}

/// The roster. Empty until the first leader seeds it.
pub fn roster(tx: &Tx<'_>) -> Result<Roster, RowError> {
    Ok(tx.all::<MdsNodeRow>()?.into_iter().collect())
}

fn seed(tx: &mut Tx<'_>, nodes: &[(u32, MdsNodeRow)]) -> Step {
    if roster(tx)?.is_empty() {
        // Never lower the counter. Recovered metadata may have it without the nodes' rows, and a
        // node number must not be issued twice.
        let known = tx.last_id(Counter::MdsNode)?;
        let last = nodes.iter().map(|(node, _)| u64::from(*node)).fold(known, u64::max);
        tx.put(&(Counter::MdsNode as u8), &CounterRow { last });
        nodes.iter().for_each(|(node, row)| tx.put(node, row));
    }
    Ok(CommandOutcome::Done)
}

fn join(tx: &mut Tx<'_>, node: u32, instance: [u8; 16], addr: &str) -> Step {
    let known = roster(tx)?;
    if known.is_empty() {
        return Err(CommandRefusal::NotFormed.into());
    }
    let own = known.iter().find(|(n, row)| row.instance == instance && (node == 0 || **n == node));
    let (number, row) = match own {
        Some((number, row)) if row.removed => {
            return Err(CommandRefusal::MdsNodeRemoved(*number).into());
        }
        Some((number, row)) => (*number, row.clone()),
        // This node's number now belongs to another data directory, so the node counts as removed.
        None if known.contains_key(&node) => {
            return Err(CommandRefusal::MdsNodeRemoved(node).into());
        }
        None if node != 0 => return Err(CommandRefusal::NoSuchMdsNode(node).into()),
        None if known.values().filter(|row| !row.removed).count() >= MDS_NODES_MAX => {
            return Err(CommandRefusal::TooManyMdsNodes.into());
        }
        None => {
            let last = tx.next_id(Counter::MdsNode)?;
            let number = u32::try_from(last).map_err(|_| CommandRefusal::TooManyMdsNodes)?;
            (number, MdsNodeRow { addr: String::new(), instance, removed: false })
        }
    };
    if row.addr != addr {
        tx.put(&number, &MdsNodeRow { addr: addr.to_owned(), ..row });
    }
    Ok(CommandOutcome::MdsNode(number))
}

fn remove(tx: &mut Tx<'_>, node: u32) -> Step {
    let known = roster(tx)?;
    let row = known.get(&node).ok_or(CommandRefusal::NoSuchMdsNode(node))?;
    if row.removed {
        return Ok(CommandOutcome::Done);
    }
    if known.values().filter(|row| !row.removed).count() == 1 {
        return Err(CommandRefusal::LastMdsNode(node).into());
    }
    tx.put(&node, &MdsNodeRow { removed: true, ..row.clone() });
    Ok(CommandOutcome::Done)
}
