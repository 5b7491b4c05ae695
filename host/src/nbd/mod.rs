//! Volumes over NBD. [`serve`] is the daemon. [`map`] connects the kernel's client to one.

pub mod map;
pub mod serve;
pub mod standalone;

pub use serve::TlsOptions;
