//! What needs root: file systems, network namespaces.

mod file_systems;
mod loop_disk;
mod nbd_tls;
mod small_disk;
