//! The nodes of the MDS itself: their numbers, where they listen, which were taken out.
//!
//! Invariants: a number is given to one data folder and never again, so rows of removed nodes stay;
//! a folder gets the same number however often it asks. Absent: who votes. That is the membership
//! of the Raft group, which [`crate::nodes`] derives from these rows.

use super::Step;
use super::command::Outcome;
use super::row::{Counter, CounterRow, MdsNodeRow};
use super::tx::{RowError, Tx};
use crate::refusal::Refusal;
use ogee_common::limits::MDS_NODES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All nodes there ever were, by number.
pub(crate) type Roster = BTreeMap<u32, MdsNodeRow>;

/// A change of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeCommand {
    /// The nodes from before there were rows of them. Changes nothing once there are.
    Seed { nodes: Vec<(u32, MdsNodeRow)> },
    /// A data folder without a number (0) asks for one, or one with a number says where it listens.
    Join { node: u32, instance: [u8; 16], addr: String },
    /// Takes a node out.
    Remove { node: u32 },
}

/// Carries out a command.
///
/// # Errors
/// `MdsNodeRemoved`, `NoSuchMdsNode`, `LastMdsNode`, `TooManyMdsNodes`; `NotFormed` before there
/// are rows.
pub(crate) fn run(tx: &mut Tx<'_>, command: &NodeCommand) -> Step<Outcome> {
    match command {
        NodeCommand::Seed { nodes } => seed(tx, nodes),
        NodeCommand::Join { node, instance, addr } => join(tx, *node, *instance, addr),
        NodeCommand::Remove { node } => remove(tx, *node),
    }
}

/// The rows; empty in a cluster that an older build leads.
pub(crate) fn roster(tx: &Tx<'_>) -> Result<Roster, RowError> {
    Ok(tx.scan::<MdsNodeRow>(&(), None, usize::MAX)?.into_iter().collect())
}

fn seed(tx: &mut Tx<'_>, nodes: &[(u32, MdsNodeRow)]) -> Step<Outcome> {
    if roster(tx)?.is_empty() {
        // Metadata that was recovered may have lost the rows, not the counter.
        let known = tx.get::<CounterRow>(&(Counter::MdsNode as u8))?.map_or(0, |row| row.last);
        let last = nodes.iter().map(|(node, _)| u64::from(*node)).fold(known, u64::max);
        tx.put(&(Counter::MdsNode as u8), &CounterRow { last });
        nodes.iter().for_each(|(node, row)| tx.put(node, row));
    }
    Ok(Outcome::Done)
}

fn join(tx: &mut Tx<'_>, node: u32, instance: [u8; 16], addr: &str) -> Step<Outcome> {
    let known = roster(tx)?;
    if known.is_empty() {
        return Err(Refusal::NotFormed.into());
    }
    let (number, row) = match known
        .iter()
        .find(|(n, row)| row.instance == instance && (node == 0 || **n == node))
    {
        Some((number, row)) if row.removed => return Err(Refusal::MdsNodeRemoved(*number).into()),
        Some((number, row)) => (*number, row.clone()),
        // Its number is that of another folder: it was given away while this one was lost.
        None if known.contains_key(&node) => return Err(Refusal::MdsNodeRemoved(node).into()),
        None if node != 0 => return Err(Refusal::NoSuchMdsNode(node).into()),
        None if known.values().filter(|row| !row.removed).count() >= MDS_NODES_MAX => {
            return Err(Refusal::TooManyMdsNodes.into());
        }
        None => {
            let last = tx.next_id(Counter::MdsNode)?;
            let number = u32::try_from(last).map_err(|_| Refusal::TooManyMdsNodes)?;
            (number, MdsNodeRow { addr: String::new(), instance, removed: false })
        }
    };
    if row.addr != addr {
        tx.put(&number, &MdsNodeRow { addr: addr.to_owned(), ..row });
    }
    Ok(Outcome::MdsNode(number))
}

fn remove(tx: &mut Tx<'_>, node: u32) -> Step<Outcome> {
    let known = roster(tx)?;
    let row = known.get(&node).ok_or(Refusal::NoSuchMdsNode(node))?;
    if row.removed {
        return Ok(Outcome::Done);
    }
    if known.values().filter(|row| !row.removed).count() == 1 {
        return Err(Refusal::LastMdsNode(node).into());
    }
    tx.put(&node, &MdsNodeRow { removed: true, ..row.clone() });
    Ok(Outcome::Done)
}
