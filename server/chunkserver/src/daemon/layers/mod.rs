//! Background work on the layers of volumes: flattening and merging them, freeing what nobody can
//! read any more, and measuring what is left.
//!
//! Only a copyset's leader changes layers, and it does so through Raft.

pub(super) mod cooling;
pub(super) mod copying;
pub(super) mod reclaiming;
pub(super) mod space;
pub(super) mod tombstones;
