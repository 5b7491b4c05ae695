//! Ogee over HTTP: the REST API, the web console that uses it, and Curve's API.
//!
//! | file | contents |
//! | --- | --- |
//! | `api/` | the REST API |
//! | `page.rs` | the web console's files |
//! | `guide.rs` | the guide as HTML |
//! | `curve/` | Curve's API |
//! | `listen.rs` | the HTTP server |
//! | `snapclone_daemon.rs` | serves both APIs beside snapclone's tasks |
//!
//! `ogee daemon console` serves the page and the REST API. `ogee daemon snapclone` serves the two
//! APIs.

mod api;
mod curve;
mod guide;
pub mod limits;
mod listen;
mod page;
mod snapclone_daemon;

pub use api::{Tokens, TokensError, openapi_json, rest_api};
pub use listen::{HttpListener, ListenError};
pub use page::with_page;
pub use snapclone_daemon::{ApiStartError, SnapcloneStartError, run_snapclone};
