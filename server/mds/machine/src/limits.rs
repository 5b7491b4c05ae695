//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

/// The maximum number of labels of one volume or snapshot. They are part of its row, which every
/// listing reads.
pub const LABELS_MAX: usize = 32;
/// The cluster automatically flattens a layer with this many ancestors.
pub(crate) const FLATTEN_DEPTH: u32 = 32;
/// Hosts to which one volume can be assigned.
pub const HOSTS_PER_VOLUME_MAX: usize = 64;
/// Maximum number of unfinished service tasks in one lane. Policies have limits of their own.
pub const SERVICE_TASKS_OPEN_MAX: u64 = 100_000;
/// Finished service tasks that each lane keeps, with their keys. The oldest are dropped first.
pub const SERVICE_TASKS_KEPT_MAX: u64 = 1024;

/// Maximum concurrent flattens. A heartbeat scans a bounded number of tasks per copyset, and other
/// tasks must not starve.
pub(crate) const FLATTENS_MAX: usize = 16;

/// The maximum number of gateways of one export. Each costs every host several connections.
pub const NVME_PATHS_MAX: usize = 8;

/// Allowed hosts of one export.
pub const NVME_HOSTS_MAX: usize = 64;
