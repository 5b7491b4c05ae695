//! [`DiskRoom`]: how full a disk is, and would be after a move.

/// Above this, a disk gives replicas to emptier ones even if it holds no more than its share.
pub(crate) const NEARLY_FULL_PERCENT: u64 = 85;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskRoom {
    /// Never 0.
    pub capacity_bytes: u64,
    /// Bytes that can still be allocated.
    pub free_bytes: u64,
    /// Bytes of all replicas on it.
    pub data_bytes: u64,
}

impl DiskRoom {
    pub(crate) fn used_percent(self) -> u64 {
        self.capacity_bytes.saturating_sub(self.free_bytes).saturating_mul(100)
            / self.capacity_bytes
    }

    /// Whether 2 % stay free after these bytes were added.
    pub(crate) fn can_take(self, bytes: u64) -> bool {
        self.free_bytes.saturating_sub(bytes) > self.capacity_bytes / 50
    }

    pub fn is_nearly_full(self) -> bool {
        self.used_percent() >= NEARLY_FULL_PERCENT
    }

    pub(crate) fn with(self, bytes: u64) -> Self {
        let free_bytes = self.free_bytes.saturating_sub(bytes);
        Self { free_bytes, data_bytes: self.data_bytes + bytes, ..self }
    }

    pub(crate) fn without(self, bytes: u64) -> Self {
        let data_bytes = self.data_bytes.saturating_sub(bytes);
        Self { free_bytes: self.free_bytes + bytes, data_bytes, ..self }
    }
}
