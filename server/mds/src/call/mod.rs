//! What every call goes through: its turn, its caller, the checks of its fields, its line in the
//! audit log, and the conversion of its result or error.

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod convert;
pub(crate) mod error;
pub(crate) mod in_flight;
pub(crate) mod names;
