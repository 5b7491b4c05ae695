//! Assembles the parts of the service ([`subjects`]), and drives them from gRPC calls ([`rpc`]) and
//! from periodic background jobs ([`leader_tasks`]).
//!
//! Invariants: a handler validates names before the state machine sees them. A call may be
//! cancelled at any point, so work that must finish (quiesces, clones of live volumes) runs in its
//! own task.

#[cfg(test)]
mod access_tests;
#[cfg(test)]
mod backup_tests;
#[cfg(test)]
mod enrollment_tests;
pub(crate) mod leader_tasks;
#[cfg(test)]
mod mirror_tests;
#[cfg(test)]
mod nvme_tests;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod repository_tests;
pub(crate) mod rpc;
#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod space_tests;
pub(crate) mod subjects;
#[cfg(test)]
mod tenant_tests;
#[cfg(test)]
mod tests;
