//! Who may do what: members and tenants, the scope of a call, and tickets for chunkservers
//! (`docs/internals/access.md`).

pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod scope;
pub(crate) mod tickets;
