//! The life of a volume, from its creation to the trash.

pub(crate) mod backups;
pub(crate) mod chains;
mod early_purge;
pub(crate) mod namespace;
pub(crate) mod origins;
pub(crate) mod taking;
pub(crate) mod trash;
