//! What needs root: file systems, network namespaces.

mod bare_host;
mod nbd_tls;
mod small_disk;
