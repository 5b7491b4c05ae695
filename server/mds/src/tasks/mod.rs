//! Work that the MDS keeps for other daemons, such as backups for snapclone.

mod queues;
pub(crate) mod service_tasks;
