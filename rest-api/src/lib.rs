//! Ogee over HTTP: the REST API, the web console that uses it, and Curve's API.
//!
//! | file | contents |
//! | --- | --- |
//! | `api/` | the REST API |
//! | `page.rs` | the web console's files |
//! | `console.rs` | what only the console has: `history/`, `users.rs` and `imports.rs` |
//! | `guide.rs` | the guide as HTML |
//! | `curve/` | Curve's API |
//! | `listen.rs` | the HTTP server |
//! | `connections.rs` | shares that server's connections among its clients |
//! | `snapclone_daemon.rs` | serves both APIs beside snapclone's tasks |
//!
//! `ogee daemon console` serves the page and the REST API. `ogee daemon snapclone` serves the two
//! APIs.

mod api;
mod connections;
mod console;
mod curve;
mod guide;
mod history;
mod imports;
pub mod limits;
mod listen;
mod page;
mod snapclone_daemon;
mod users;

pub use api::{Tokens, TokensError, openapi_json, rest_api};
pub use console::{ConsoleError, ConsoleState, request_link};
pub use listen::{HttpListener, ListenError};
pub use page::with_page;
pub use snapclone_daemon::{ApiStartError, SnapcloneStartError, run_snapclone};
pub use users::{NewLink, UserError};
