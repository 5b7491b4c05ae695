//! An NVMe/TCP target, and the gateway that serves the exports of a cluster with it.
//!
//! | modules | what |
//! | --- | --- |
//! | `gateway` | follows the MDS, attaches volumes, and drives the target |
//! | `target` | connections, queues and controllers, over any block device |
//! | `admin`, `chap` | what a controller says about itself; authentication |
//! | [`pdu`], [`wire`], [`limits`] | the bytes of the protocol |
//!
//! A module imports only from the rows below it. All of them reach the network and the clock
//! through the replaceable interfaces of `ogee_proto` and `ogee_common`, so the simulation runs
//! this very code.

mod admin;
mod chap;
mod gateway;
pub mod limits;
pub mod pdu;
mod target;
pub mod wire;

pub use gateway::{
    NvmeExportPhase, NvmeExportStatus, NvmeGateway, NvmeGatewayConfig, NvmeGatewayStats,
};
pub use target::{
    AllowedHost, SizeCheck, Subsystem, SubsystemConfig, Target, TargetConfig, TargetStats,
};
