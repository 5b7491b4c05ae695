//! Clones an image, writes to the clone, takes a snapshot and lists what changed.

use ogee_sdk::blocking::Client;
use ogee_sdk::{Access, CloneOptions, Config, CreateOptions};

fn main() -> ogee_sdk::Result<()> {
    let client = Client::connect(&Config::new())?;
    let image = client.create_volume("golden", 1 << 30, &CreateOptions::new().exist_ok(true))?;
    let base = client.ensure_snapshot(&image, "v1")?;
    let clone = client.clone_volume(&base, "from-rust", &CloneOptions::new())?;

    let disk = client.open(&clone, Access::Write)?;
    disk.write_at(&[7; 4096], 8192)?;
    disk.close()?;

    let snapshot = client.create_snapshot(&clone, "first")?;
    for extent in client.open(&snapshot, Access::Read)?.changes_since(&base)? {
        let extent = extent?;
        println!("{} bytes changed at {}", extent.len, extent.offset);
    }
    Ok(())
}
