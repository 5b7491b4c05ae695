//! An incremental backup: `backup VOLUME@NEW FILE [VOLUME@OLD]`.
//!
//! With `OLD`, the file must hold that snapshot. Afterwards it holds `NEW`.

use ogee_sdk::blocking::Client;
use ogee_sdk::{Access, Config};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom};

fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, new, path, old @ ..] = &arguments[..] else {
        return Err(io::Error::other("usage: backup VOLUME@NEW FILE [VOLUME@OLD]"));
    };
    let snapshot = Client::connect(&Config::new())?.open(new, Access::Read)?;
    let (extents, file) = match old.first() {
        Some(old) => (snapshot.changes_since(old)?, File::options().write(true).open(path)?),
        None => (snapshot.allocated(), File::create(path)?),
    };
    file.set_len(snapshot.size_bytes())?;
    let mut file = BufWriter::with_capacity(4 << 20, file);
    let mut source = snapshot.cursor();
    let mut read = 0;
    for extent in extents {
        let extent = extent?;
        file.seek(SeekFrom::Start(extent.offset))?;
        if extent.is_zero {
            io::copy(&mut io::repeat(0).take(extent.len), &mut file)?;
        } else {
            source.seek(SeekFrom::Start(extent.offset))?;
            read += io::copy(&mut source.by_ref().take(extent.len), &mut file)?;
        }
    }
    file.into_inner()?.sync_all()?;
    println!("{read} bytes read");
    Ok(())
}
