//! The wording of a refused stop, which the MDS and the command line share.

use crate::mds::{CheckStopReply, StopCheck};

impl CheckStopReply {
    /// Whether the stop would be refused even in a healthy cluster, so that waiting is pointless.
    pub fn is_final(&self) -> bool {
        self.failed().any(|check| check == StopCheck::Redundancy)
    }

    /// The objections and what to do about them, as the end of an error message.
    pub fn refusal(&self) -> String {
        let why = self.objections.join("; ");
        // Advise skipping only the check that waiting cannot satisfy. Skipping all checks would
        // also override objections that go away by themselves.
        if self.is_final() {
            return format!(
                "{why}; waiting does not help, so if IO may pause, add --skip redundancy"
            );
        }
        let checks = Vec::from_iter(self.failed().map(StopCheck::as_str)).join(",");
        format!("{why}; see: ogee status, or if IO may pause, add --skip {checks}")
    }
}
