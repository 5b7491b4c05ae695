//! NVMe/TCP exports: the calls of operators ([`exports`]) and of gateways ([`gateways`]), the
//! choice of owners ([`owners`]), and what gateways have reported ([`reports`]).
//! `docs/internals/nvme-ownership.md` has the protocol.

pub(crate) mod exports;
pub(crate) mod gateways;
pub(crate) mod owners;
pub(crate) mod reports;
