//! How a volume is mapped. The command line and `/etc/ogee/nbdtab` set these options.

/// Options of one mapping.
#[derive(Debug, Clone)]
pub struct MappingOptions {
    /// The `N` of `/dev/nbdN`; `None` for the first free device.
    pub device: Option<u32>,
    /// Number of connections from the kernel to the server.
    pub connections: u16,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether to take the volume from the client that has it attached.
    pub steal: bool,
    /// Bytes of a block of the device; `None` for the volume's logical sector.
    pub block_size: Option<u64>,
    /// Seconds after which the kernel resends a request.
    pub timeout: u64,
    /// Seconds without a server after which IO fails; `None` waits forever.
    pub dead_timeout: Option<u64>,
}

impl MappingOptions {
    /// The arguments that reproduce these options.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let mut words = vec![
            format!("--connections={}", self.connections),
            format!("--timeout={}", self.timeout),
        ];
        words.extend(self.block_size.map(|bytes| format!("--block-size={bytes}")));
        words.extend(self.device.map(|index| format!("--device=/dev/nbd{index}")));
        words.extend(self.dead_timeout.map(|seconds| format!("--dead-timeout={seconds}")));
        words.extend(self.read_only.then(|| "--read-only".to_owned()));
        words.extend(self.steal.then(|| "--steal".to_owned()));
        words
    }
}
