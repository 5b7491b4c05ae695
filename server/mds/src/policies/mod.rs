//! Policies take snapshots and backups of the volumes that they select. See ADR 0039.
//!
//! | file | subject |
//! | --- | --- |
//! | `spec` | what a valid policy is, and when it is due |
//! | `selection` | which volumes it covers, and in which groups |
//! | `calls` | changing and showing policies; beginning runs |
//! | `losses` | which changes need a confirmation |
//! | `protection` | the state of each volume, and the inventory for status and metrics |

pub(crate) mod calls;
pub(crate) mod losses;
pub(crate) mod protection;
mod selection;
pub(crate) mod spec;
