//! How a volume is mapped: options of `ogee volume map`, on the command line and in the table.

use clap::{Args, Parser};
use ogee_cli_support::duration;
use ogee_common::owner::{Owner, OwnerKind};
use ogee_host::nbd::map::MappingOptions;

/// Options of one mapping.
#[derive(Debug, Clone, PartialEq, Eq, Parser)]
pub(crate) struct MapOptions {
    /// The device; by default the first free one
    #[arg(long, value_name = "/dev/nbdN", value_parser = device_index)]
    pub device: Option<u32>,
    /// Number of connections from the kernel to the server
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub connections: u16,
    /// Refuse writes; snapshots are read-only anyway
    #[arg(long)]
    pub read_only: bool,
    /// Take the volume from the client that has it attached
    #[arg(long, conflicts_with = "read_only")]
    pub steal: bool,
    /// For the destination of a live migration: take the volume from the source at the first write
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    pub incoming: bool,
    /// Block size of the device, 512 or 4096; by default the volume's logical sector
    #[arg(long, value_name = "BYTES", value_parser = block_size)]
    pub block_size: Option<u64>,
    /// The kernel resends a request that is unanswered for this long; IO in flight stalls this long
    /// when the server dies
    // Keep this far above the latency of a slow cluster. Needless resends slow it further, up to a
    // standstill.
    #[arg(long, value_name = "DURATION", default_value_t = 60)]
    #[arg(value_parser = duration::SECONDS.parser::<u64>(1..=86_400))]
    pub timeout: u64,
    /// Fail IO after this long without a server; by default IO waits forever
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = duration::SECONDS.parser::<u64>(1..=31_536_000))]
    pub dead_timeout: Option<u64>,
    #[command(flatten)]
    pub claim: ClaimArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ClaimArgs {
    /// Attach for this claim of a container orchestrator, which then owns the volume
    #[arg(long, value_name = "ID")]
    claim: Option<String>,
    /// A display name for the claim; by default its id
    #[arg(long, value_name = "NAME", requires = "claim")]
    claim_name: Option<String>,
}

impl ClaimArgs {
    pub(crate) fn owner(self) -> Option<Owner> {
        let id = self.claim?;
        Some(Owner {
            kind: OwnerKind::Claim,
            name: self.claim_name.unwrap_or_else(|| id.clone()),
            id,
        })
    }
}

impl MapOptions {
    /// Parses only these options, in command line syntax.
    pub(crate) fn parse(words: impl Iterator<Item = String>) -> Result<Self, clap::Error> {
        Self::try_parse_from(std::iter::once("options".to_owned()).chain(words))
    }
}

impl From<MapOptions> for MappingOptions {
    fn from(options: MapOptions) -> Self {
        let MapOptions {
            device,
            connections,
            read_only,
            steal,
            incoming,
            block_size,
            timeout,
            dead_timeout,
            claim: ClaimArgs { claim, claim_name },
        } = options;
        Self {
            device,
            connections,
            read_only,
            steal,
            incoming,
            block_size,
            timeout,
            dead_timeout,
            claim,
            claim_name,
        }
    }
}

/// Parses `N` from `/dev/nbdN` or `nbdN`.
pub(crate) fn device_index(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix("/dev/").unwrap_or(text).strip_prefix("nbd");
    let digits = number.filter(|n| n.bytes().all(|b| b.is_ascii_digit()));
    // The kernel has 2^20 minor numbers, and a device uses at least 16.
    let index = digits.and_then(|n| n.parse().ok()).filter(|index| *index < 1 << 16);
    index.ok_or_else(|| "expected an NBD device, for example /dev/nbd0".to_owned())
}

fn block_size(text: &str) -> Result<u64, String> {
    match text {
        "512" => Ok(512),
        "4096" => Ok(4096),
        _ => Err("512 or 4096".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<MapOptions, clap::Error> {
        MapOptions::parse(words.iter().map(|word| (*word).to_owned()))
    }

    #[test]
    fn options_come_back_as_arguments() {
        let all = [
            "--device=/dev/nbd7",
            "--connections=2",
            "--block-size=4096",
            "--timeout=30",
            "--dead-timeout=60",
            "--steal",
            "--claim=pvc-1",
            "--claim-name=team/db",
        ];
        let none: &[&str] = &[];
        let one: &[&str] = &["--read-only"];
        for words in [none, one, &["--incoming"], &all] {
            let options = parse(words).expect("good");
            let arguments = MappingOptions::from(options.clone()).arguments();
            assert_eq!(MapOptions::parse(arguments.into_iter()).expect("good"), options);
        }
        assert_eq!(parse(&all).expect("good").device, Some(7));
    }

    #[test]
    fn bad_options_are_refused() {
        for bad in [
            "--device=sda",
            "--device=/dev/nbd",
            "--device=/dev/nbd99999999",
            "--device=nbd0p1",
            "--connections=0",
            "--connections=65",
            "--block-size=1024",
            "--timeout=0",
            "--dead-timeout=0",
            "--colour",
        ] {
            assert!(parse(&[bad]).is_err(), "{bad}");
        }
        assert!(parse(&["--read-only", "--steal"]).is_err());
    }
}
