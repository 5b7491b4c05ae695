//! What needs root: file systems, network namespaces.

mod nbd_tls;
mod small_disk;
