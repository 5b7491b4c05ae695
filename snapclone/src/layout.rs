//! Object keys of a repository, as listed in `docs/internals/formats/backup.md`. No IO.
//!
//! Invariant: no run reuses a key of another run, so a delayed delete can never hit a newer object.

use ring::digest::SHA256_OUTPUT_LEN;

/// The repository's description.
pub(crate) const REPOSITORY: &str = "repository.json";
/// Prefix of blocks, followed by run and address.
pub(crate) const BLOCKS: &str = "blocks/";
/// Prefix of indexes, followed by volume, generation and run.
pub(crate) const INDEXES: &str = "index/";
/// Prefix of removal marks, followed by the same parts as the index.
pub(crate) const REMOVED: &str = "removed/";
/// Prefix of removal records and their decisions, followed by the backup's run and a number.
pub(crate) const REMOVALS: &str = "removals/";
/// Suffix of a decision's key.
const DECISION: &str = "-decision";
/// Prefix of pins, followed by the backup's run, a cluster and a random number. Another prefix
/// needs a new repository format: existing pins would be missed, and their backups removed.
pub(crate) const PINS: &str = "claims/";
/// Prefix of the records of open runs.
pub(crate) const RUNS: &str = "runs/";
/// Prefix of boot profiles, followed by the backup's run.
pub(crate) const PROFILES: &str = "profiles/";
/// Prefix of the probes that test a server for create-if-absent, followed by the time in
/// milliseconds since 1970 and a random number.
pub(crate) const PROBES: &str = "probes/";

/// A content address: SHA-256, or HMAC-SHA-256 in an encrypted repository.
pub(crate) type Address = [u8; SHA256_OUTPUT_LEN];

/// Where a block is stored: the run that wrote it and its content address. All zeros: no block, the
/// range is zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct BlockRef {
    /// The run, never 0 for a block.
    pub run: u64,
    /// The content address.
    pub address: Address,
}

impl BlockRef {
    /// A range of zeros.
    pub(crate) const ZEROS: Self = Self { run: 0, address: [0; SHA256_OUTPUT_LEN] };

    pub(crate) fn is_zeros(&self) -> bool {
        self.run == 0
    }

    pub(crate) fn key(&self) -> String {
        format!("{}{}", run_blocks(self.run), hex::encode(self.address))
    }

    pub(crate) fn parse(key: &str) -> Option<Self> {
        let (run, address) = key.strip_prefix(BLOCKS)?.split_once('/')?;
        let found = Self { run: parse_run(run)?, address: unhex(address)? };
        (!found.is_zeros()).then_some(found)
    }
}

/// Identifies one attempt to remove a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemovalKey {
    /// The backup.
    pub run: u64,
    /// A random number, unique to this attempt.
    pub number: u64,
}

impl RemovalKey {
    /// Key prefix of all removals of a backup.
    pub(crate) fn of(run: u64) -> String {
        format!("{REMOVALS}{run:016x}/")
    }

    /// The key of the removal's record.
    pub(crate) fn record(&self) -> String {
        format!("{}{:016x}", Self::of(self.run), self.number)
    }

    /// The key of the removal's decision.
    pub(crate) fn decision(&self) -> String {
        format!("{}{DECISION}", self.record())
    }

    /// Parses the key of a record (`true`) or a decision (`false`).
    pub(crate) fn parse(key: &str) -> Option<(Self, bool)> {
        let (record, is_record) =
            key.strip_suffix(DECISION).map_or((key, true), |record| (record, false));
        let (run, number) = record.strip_prefix(REMOVALS)?.split_once('/')?;
        Some((Self { run: parse_run(run)?, number: parse_run(number)? }, is_record))
    }

    pub(crate) fn parse_record(key: &str) -> Option<Self> {
        Self::parse(key).filter(|(_, is_record)| *is_record).map(|(key, _)| key)
    }
}

pub(crate) fn probe_key(unix_ms: u64, number: u64) -> String {
    format!("{PROBES}{unix_ms:016x}-{number:016x}")
}

/// Returns the timestamp in a probe's key.
pub(crate) fn parse_probe(key: &str) -> Option<u64> {
    let (unix_ms, number) = key.strip_prefix(PROBES)?.split_once('-')?;
    parse_run(number).and(parse_run(unix_ms))
}

/// Prefix of a run's blocks.
pub(crate) fn run_blocks(run: u64) -> String {
    format!("{BLOCKS}{run:016x}/")
}

pub(crate) fn profile_key(run: u64) -> String {
    format!("{PROFILES}{run:016x}")
}

/// The key of an open run's record.
pub(crate) fn run_record(run: u64) -> String {
    format!("{RUNS}{run:016x}")
}

pub(crate) fn parse_run_record(key: &str) -> Option<u64> {
    parse_run(key.strip_prefix(RUNS)?)
}

/// Parses 16 lower-case hexadecimal digits. Rejects 0.
pub(crate) fn parse_run(text: &str) -> Option<u64> {
    unhex(text).map(u64::from_be_bytes).filter(|run| *run != 0)
}

/// Parses exactly `2 * N` lower-case hexadecimal digits.
pub(crate) fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut out = [0; N];
    hex::decode_to_slice(text, &mut out).ok()?;
    // An object has exactly one name.
    (!text.contains(char::is_uppercase)).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back() {
        let block = BlockRef { run: 0xab, address: [0x5a; 32] };
        assert_eq!(block.key(), format!("blocks/00000000000000ab/{}", "5a".repeat(32)));
        assert_eq!(BlockRef::parse(&block.key()), Some(block));
        assert_eq!(parse_run_record(&run_record(7)), Some(7));
        for bad in
            ["", "blocks/", "blocks/1/5a", "blocks/0000000000000000/", "blocks/00000000000000AB/5a"]
        {
            assert_eq!(BlockRef::parse(bad), None, "{bad}");
        }
        assert_eq!(parse_run("+000000000000001"), None);
        assert_eq!(parse_probe(&probe_key(1_800_000_000_000, 7)), Some(1_800_000_000_000));
        assert_eq!(parse_probe("probes/1-2"), None);
        let removal = RemovalKey { run: 7, number: 9 };
        assert_eq!(removal.record(), "removals/0000000000000007/0000000000000009");
        assert_eq!(RemovalKey::parse(&removal.record()), Some((removal, true)));
        assert_eq!(RemovalKey::parse(&removal.decision()), Some((removal, false)));
        assert_eq!(RemovalKey::parse_record(&removal.decision()), None);
        assert_eq!(RemovalKey::parse("removals/0000000000000007/9"), None);
    }
}
