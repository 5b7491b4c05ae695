//! Volumes over NBD. [`serve`] is the daemon. [`map`] connects the kernel's client to one.

mod figures;
mod file_device;
pub mod map;
pub mod serve;
mod tls;

pub use tls::TlsOptions;
