//! Records the requests of clients and their results, and checks this history against the
//! guarantees in sections 6 and 7 of the target architecture.
//!
//! | file | purpose |
//! | --- | --- |
//! | `stamp.rs` | sector contents that identify layer, sector and write, and reveal torn writes |
//! | `recorder.rs` | [`Recorder`] (one per client) and [`Recorded`], a device that records its IO |
//! | `log.rs` | events as lines of text, so that client processes can be killed |
//! | `check.rs` | [`check`]: splits the history by layer and sector, and links forks to snapshots |
//! | `reads.rs` | checks of individual values |
//! | `demands.rs` | the values that each snapshot must show |
//! | `register.rs` | whether one sector of one layer is a linearizable register |
//! | `snapshots.rs` | whether each snapshot shows all sectors at one instant |
//! | `violation.rs` | readable counterexamples |
//!
//! # The consistency model
//!
//! Each sector of each layer is a register. A write or zeroing (discard, write-zeroes) of a range
//! writes each of its sectors, in no guaranteed order. The registers are linearizable (Herlihy and
//! Wing 1990): every request takes effect at one instant between its invocation and its completion.
//! A write with an unknown outcome takes effect at any instant after its invocation, or never. Only
//! a fence limits this: once a request of a later attach epoch has taken effect in a sector, no
//! write of an earlier epoch does.
//!
//! A snapshot is a consistency point: it shows all registers of the layer at one instant between
//! its invocation and the time it is ready. A clone or a rollback is a *fork*: a layer whose
//! registers start with the values of a snapshot. A new volume starts with zeros.
//!
//! # Algorithm
//!
//! Linearizability is local, so each register is checked separately. This makes the NP-complete
//! general problem nearly linear here (P-compositionality: Horn and Kroening, "Faster
//! linearizability checking via P-compositionality", 2015). The checker uses *just-in-time
//! linearization* (Lowe, "Testing for linearizability", 2017). It processes events in time order
//! and tracks all states that the register may be in. When a request completes, it extends each
//! state with pending requests until that request has taken effect.
//!
//! Written values are unique (see Gibbons and Korach, "Testing shared memories", 1997). So a write
//! with an unknown outcome is ignored if no request observed it. Otherwise it must take effect
//! before its first observer completes. Zeros are not unique: a zeroing with an unknown outcome is
//! applied only when a read of zeros needs it, lowest epoch first. This loses no solution, because
//! applying it earlier, or applying one of a later epoch, allows nothing more.
//!
//! A snapshot is a read of every register at one unknown instant. The checker finds the possible
//! instants for each register by trying every gap between its events within the snapshot's window,
//! and intersects these sets. If a layer has several snapshots, it computes each set with the other
//! snapshots anywhere in their windows (a necessary condition). It then chooses instants and checks
//! all registers with them (a sufficient condition). If a bounded number of choices all fail, it
//! reports [`ViolationKind::Undecided`]; it never passes silently. A fork is checked before its
//! parent, and its observed initial values become demands on the parent's snapshot.
//!
//! Not modelled: flushes (a completed write is already durable), resizes, and failed reads.

mod check;
mod demands;
mod log;
mod reads;
mod recorder;
mod register;
#[cfg(test)]
mod simulate;
mod snapshots;
mod stamp;
#[cfg(test)]
mod tests;
mod violation;

pub use check::{Checked, check};
pub use log::parse;
pub use recorder::{Recorded, Recorder, now};
pub use stamp::{SECTOR_BYTES, decode, fill};
pub use violation::{Violation, ViolationKind};

use anyhow::{Result, bail};
use std::collections::{BTreeMap, HashMap};

/// The observed content of a sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Value {
    /// Zeros.
    Zero,
    /// Data that write `op` of `layer` wrote to this sector.
    Write {
        /// The layer that was written.
        layer: u64,
        /// The write's operation.
        op: u64,
    },
    /// Data that was written to another sector.
    Elsewhere {
        /// The layer that was written.
        layer: u64,
        /// The write's operation.
        op: u64,
        /// The sector it was written to.
        sector: u64,
    },
    /// Data that no write produced: parts of several writes, or garbage.
    Torn {
        /// The operation that its first bytes name.
        op: u64,
    },
}

/// Consecutive sectors with the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// Number of sectors.
    pub count: u32,
    /// The value of each sector.
    pub value: Value,
}

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Writes its stamp to each sector.
    Write,
    /// Discard or write-zeroes.
    Zero,
    /// Reads.
    Read,
    /// Takes a snapshot. The operation's id identifies the snapshot.
    Snapshot,
}

/// The layer or snapshot that a request accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Target {
    /// The live layer with this id.
    Layer(u64),
    /// The snapshot taken by the operation with this id.
    Snapshot(u64),
}

/// One request from its invocation to its completion. Times are nanoseconds of the machine's
/// monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryOp {
    /// Unique in the history, never 0.
    pub id: u64,
    /// The client that issued it.
    pub client: u32,
    /// The kind of request.
    pub action: Action,
    /// The layer or snapshot it accesses.
    pub target: Target,
    /// The attach epoch it carries; 0 for readers that are not attached for writing, and for
    /// snapshots.
    pub epoch: u64,
    /// First sector.
    pub first: u32,
    /// Number of sectors.
    pub count: u32,
    /// Invocation time.
    pub invoked: u64,
    /// When it succeeded; `None` when its outcome is not known.
    pub completed: Option<u64>,
    /// The values that a successful read returned.
    pub found: Vec<Run>,
}

/// How a request ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It succeeded. A read returned these values.
    Ok(Vec<Run>),
    /// It failed, but may have taken effect or may still do so.
    Unknown,
    /// It was refused and certainly never takes effect.
    Void,
}

/// The size and origin of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layer {
    /// The volume it is or was the head of.
    pub volume: u64,
    /// Its size.
    pub sectors: u32,
    /// The snapshot it was forked from; `None` if it started as zeros.
    pub parent: Option<u64>,
}

/// A recorded event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Declares a layer. Identical declarations may repeat.
    Layer {
        /// The layer's id.
        id: u64,
        /// Its size and origin.
        layer: Layer,
    },
    /// A request was made: `completed` is `None` and `found` empty.
    Invoke(HistoryOp),
    /// A request ended.
    Complete {
        /// The request's id.
        op: u64,
        /// Completion time.
        time: u64,
        /// The result.
        outcome: Outcome,
    },
}

/// The requests and layers of all clients.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// All requests but those that certainly had no effect, in order of their invocation.
    pub ops: Vec<HistoryOp>,
    /// All layers.
    pub layers: BTreeMap<u64, Layer>,
}

impl History {
    /// Merges the events of all clients, given in any order.
    ///
    /// # Errors
    /// The events are inconsistent: an operation completed twice or without a prior invocation, or
    /// a layer has two origins.
    pub fn new(events: impl IntoIterator<Item = Event>) -> Result<Self> {
        let mut ops = Vec::new();
        let mut ends = HashMap::new();
        let mut layers = BTreeMap::new();
        for event in events {
            match event {
                Event::Layer { id, layer } => {
                    if layers.insert(id, layer).is_some_and(|before| before != layer) {
                        bail!("layer {id} was recorded with two origins");
                    }
                }
                Event::Invoke(op) => ops.push(op),
                Event::Complete { op, time, outcome } => {
                    if ends.insert(op, (time, outcome)).is_some() {
                        bail!("operation {op} ended twice");
                    }
                }
            }
        }
        for op in &mut ops {
            match ends.remove(&op.id) {
                Some((time, _)) if time < op.invoked => {
                    bail!("operation {} ended before it began", op.id)
                }
                Some((time, Outcome::Ok(found))) => (op.completed, op.found) = (Some(time), found),
                // Marks it for removal below.
                Some((_, Outcome::Void)) => op.count = 0,
                Some((_, Outcome::Unknown)) | None => {}
            }
        }
        if let Some(op) = ends.keys().next() {
            bail!("operation {op} ended but was never made (or twice)");
        }
        ops.retain(|op| op.count > 0 || op.action == Action::Snapshot);
        ops.sort_by_key(|op| (op.invoked, op.id));
        Ok(Self { ops, layers })
    }
}
