//! Volumes, snapshots and clones of an Ogee cluster.
//!
//! [`Client`] manages them, and [`Volume`] reads and writes one. Their futures work on any
//! executor, because the SDK does its IO on threads of its own. [`blocking`] has the same calls for
//! programs without an executor. This is `examples/first.rs`, which the system tests run:
//!
//! ```no_run
#![doc = include_str!("../examples/first.rs")]
//! ```
//!
//! # Rules for all calls
//!
//! - Sizes, offsets and lengths are in bytes. Times are in milliseconds since 1970.
//! - A call of [`Client`] retries for 15 s, and takes effect at most once. Then it fails with
//!   [`ErrorKind::Unavailable`]. A malformed name is an [`ErrorKind::InvalidArgument`], and a
//!   missing volume or snapshot an [`ErrorKind::NotFound`]. Each call lists its other errors.
//! - If you cancel a call of [`Client`], or if it fails as unavailable, it has taken effect
//!   entirely or not at all. A call that differs says so. [`Selector`] explains how to repeat a
//!   call safely.
//! - Handles do not survive `fork`: in the child they fail with [`ErrorKind::Forked`].

pub mod blocking;
pub mod calls;
mod client;
mod cursor;
mod error;
mod info;
mod keys;
mod mirrors;
mod moves;
mod nvme;
mod options;
mod owner;
mod policies;
mod pools;
mod restore;
mod selector;
mod tasks;
mod tenants;
mod volume;
mod words;

pub use bytes::Bytes;
pub use client::Client;
pub use error::{Error, ErrorKind, Result};
pub use info::{
    Deleted, Extent, Labels, Limits, Origin, PoolInfo, RateLimit, RolledBack, SnapshotInfo,
    TrashItem, TrashKind, VolumeInfo, VolumePage,
};
pub use mirrors::peers::PeerInfo;
pub use mirrors::settings::{SecondaryChanges, SecondarySettings};
pub use mirrors::{
    MirrorAction, MirrorChange, MirrorInfo, MirrorOptions, MirrorOutcome, MirrorSelection,
    MirrorSyncStats, MirrorVerification,
};
pub use moves::MovePlan;
pub use nvme::{
    NvmeConnection, NvmeExportChanges, NvmeExportInfo, NvmeExportOptions, NvmeGatewayInfo,
    NvmeHost, NvmePath,
};
pub use ogee_proto::mds::{Keep, MirrorSpec, PolicySpec, VolumeFilter};
pub use options::{
    Access, CloneOptions, Config, CreateOptions, DeleteOptions, ListOptions, RollbackOptions,
};
pub use owner::{Migration, Owner};
pub use policies::{PolicyInfo, PolicyRun};
pub use pools::PoolChanges;
pub use restore::RestoreOptions;
pub use selector::Selector;
pub use tasks::TaskProgress;
pub use tenants::{Assigned, InvitationInfo, Quota, TenantInfo};
pub use volume::{Extents, Volume};
pub use words::{MirrorRole, MirrorState, PeerState, PolicyState, TaskState};
