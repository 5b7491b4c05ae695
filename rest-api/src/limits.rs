//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::MDS_CALL_TIMEOUT;
use std::time::Duration;

/// The maximum size of an API request's body in bytes. A body holds only a few names and numbers as
/// JSON.
pub const API_BODY_BYTES_MAX: usize = 64 << 10;
/// Timeout for handling an API request. Longer than an MDS call with all its retries.
pub(crate) const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const _: () = assert!(API_REQUEST_TIMEOUT.as_millis() > MDS_CALL_TIMEOUT.as_millis());
