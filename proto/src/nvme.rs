//! Converts the secrets of NVMe hosts. Invariant: no log shows them.

use crate::mds::NvmeSecrets;
use ogee_common::nvme::{ChapSecret, ChapSecretError, ChapSecrets};
use std::fmt;

impl From<&ChapSecrets> for NvmeSecrets {
    fn from(secrets: &ChapSecrets) -> Self {
        let controller = secrets.controller.as_ref().map(ChapSecret::expose).unwrap_or_default();
        Self { host: secrets.host.expose(), controller }
    }
}

impl NvmeSecrets {
    /// `None` for a host that needs no secret.
    pub fn parsed(&self) -> Result<Option<ChapSecrets>, ChapSecretError> {
        let parse = |text: &str| (!text.is_empty()).then(|| text.parse()).transpose();
        let controller = parse(&self.controller)?;
        Ok(parse(&self.host)?.map(|host| ChapSecrets { host, controller }))
    }
}

impl fmt::Debug for NvmeSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}
