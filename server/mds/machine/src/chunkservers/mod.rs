//! What the MDS records about each chunkserver: its identity, its disk, scrub orders and
//! maintenance.

pub mod disks;
pub mod identity;
pub mod maintenance;
pub mod rows;
pub mod scrubs;
