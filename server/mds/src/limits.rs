//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::{API_PAGE_DEFAULT, API_PAGE_MAX, SERVICE_TASK_TEXT_BYTES_MAX};
use std::time::Duration;

/// The maximum number of service tasks in one page of a listing. Each has up to three texts, and
/// the reply must stay below gRPC's limit of 4 MiB.
pub(crate) const SERVICE_TASKS_LISTED_MAX: usize = 256;
/// Another worker may take a service task whose owner was silent for this long. Workers poll every
/// second, so the task resumes within 10 s.
pub const SERVICE_TASK_LEASE: Duration = Duration::from_secs(6);
const _: () = assert!(API_PAGE_DEFAULT <= API_PAGE_MAX && API_PAGE_MAX <= SERVICE_TASKS_LISTED_MAX);
const _: () =
    assert!(SERVICE_TASKS_LISTED_MAX * (3 * SERVICE_TASK_TEXT_BYTES_MAX + 1024) < 4 << 20);
