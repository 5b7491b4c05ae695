//! Reads 4 KiB at depth 32: `iops VOLUME COUNT`. `bindings/c/examples/iops.c` does the same.

use futures_util::{TryStreamExt, stream::FuturesUnordered};
use ogee_sdk::{Access, Client, Config};
use tokio::time::Instant;

const DEPTH: u32 = 32;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, name, count] = &arguments[..] else { return Err("usage: iops VOLUME COUNT".into()) };
    let count: u32 = count.parse()?;
    let volume = &Client::connect(&Config::new()).await?.open(name, Access::Read).await?;
    let pages = volume.size_bytes() / 4096;
    let reader = |first: u32| async move {
        let mut page = vec![0; 4096];
        for n in (first..count).step_by(DEPTH as usize) {
            volume.read_at(&mut page, u64::from(n) * 7919 % pages * 4096).await?;
        }
        ogee_sdk::Result::<()>::Ok(())
    };
    let start = Instant::now();
    (0..DEPTH).map(reader).collect::<FuturesUnordered<_>>().try_collect::<()>().await?;
    println!("{:.0} IOPS", f64::from(count) / start.elapsed().as_secs_f64());
    Ok(())
}
