//! Work that the MDS keeps for other daemons, such as backups for snapclone.

pub(crate) mod service_tasks;
