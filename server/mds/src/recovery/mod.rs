//! Recovery from losses that replication does not cover. [`ogee_mds_planners::recovery`] makes the
//! plans.
//!
//! - [`copies`]: chunkservers and operators keep copies of the metadata.
//! - [`metadata`]: such a copy replaces metadata that is lost or outdated.
//! - [`probe`]: checks that the daemons which an operator declares lost are not running.
//! - [`salvage`]: a copyset that has lost its majority continues from one replica.

pub(crate) mod copies;
pub(crate) mod metadata;
pub(crate) mod probe;
pub(crate) mod salvage;
