//! Additions to the messages of `notify.proto`.
//!
//! Invariant: the debug form of an endpoint shows no secret, because requests are logged.

use crate::mds::{MailEndpoint, NotifyEndpoint, WebhookEndpoint};
use std::fmt;

impl NotifyEndpoint {
    /// The endpoint in protobuf's encoding.
    pub fn encoded(&self) -> Vec<u8> {
        prost::Message::encode_to_vec(self)
    }

    /// The reverse of [`Self::encoded`]; `None` if the bytes are malformed.
    pub fn decoded(bytes: &[u8]) -> Option<Self> {
        prost::Message::decode(bytes).ok()
    }
}

impl fmt::Debug for WebhookEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl fmt::Debug for MailEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MailEndpoint").field("to", &self.to).finish_non_exhaustive()
    }
}
