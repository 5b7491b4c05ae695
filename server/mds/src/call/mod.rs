//! The steps that every call goes through: queueing, identifying the caller, validating the fields,
//! writing the audit log, and converting the result or error.

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod convert;
pub(crate) mod error;
pub(crate) mod in_flight;
pub(crate) mod names;
