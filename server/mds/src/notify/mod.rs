//! Sends problems, their resolution and failed backups to webhooks and by mail (ADR 0058).
//!
//! | file | subject |
//! | --- | --- |
//! | `notifier` | the calls, and the two loops that watch the cluster |
//! | `outbox` | the deliveries of one loop |
//! | `message` | the text and the JSON of a message |
//! | `endpoint` | checking, encrypting and describing a webhook or a mail account |
//! | `delivery` | HTTP and SMTP |
//!
//! [`ogee_mds_planners::announcer`] decides what is sent when.
//!
//! Invariant: a webhook's URL and a mail password leave this module only encrypted, or on their way
//! to the receiver.

mod delivery;
mod endpoint;
mod message;
pub(crate) mod notifier;
mod outbox;
