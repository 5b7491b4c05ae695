//! Fits a volume to an image: its size and sector size, and what the user should know.

use super::kind::{gpt_sector_bytes, has_other_signature};
use super::open::Image;
use crate::Result;
use ogee_cli_support::fail;
use ogee_cli_support::staging::volume_bytes_for;
use ogee_common::limits::{SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::size::ByteLen;

/// The size of the volume for an image of `image_bytes`.
pub fn target_size(image_bytes: u64, wanted: Option<u64>, sector_bytes: u32) -> Result<u64> {
    let least = volume_bytes_for(image_bytes, sector_bytes);
    if least > VOLUME_BYTES_MAX {
        let has = ByteLen(image_bytes);
        let most = ByteLen(VOLUME_BYTES_MAX);
        return Err(fail::usage(format!("the image is too large: {has}, the maximum is {most}")));
    }
    match wanted.map(|size| volume_bytes_for(size, sector_bytes)) {
        Some(size) if size < least => {
            let text = format!("--size {size} is too small: the image has {image_bytes} bytes");
            Err(fail::usage(text))
        }
        Some(size) => Ok(size),
        None => Ok(least),
    }
}

/// Chooses the sector size. A guest cannot find a GPT that was written for another size.
pub fn sector_bytes(image: &Image, wanted: Option<u32>) -> Result<u32> {
    match (wanted, gpt_sector_bytes(&image.head()?)) {
        (Some(wanted), Some(made_for)) if wanted != made_for => Err(fail::usage(format!(
            "the image was partitioned for sectors of {made_for} bytes, and a guest would find \
                 no partitions on a volume with {wanted}; omit --sector-size"
        ))),
        (Some(wanted), _) => Ok(wanted),
        (None, made_for) => Ok(made_for.unwrap_or(SECTOR_BYTES)),
    }
}

/// What is unusual about the image, one sentence each.
pub fn warnings(image: &Image) -> Result<Vec<String>> {
    let mut all = vec![];
    if has_other_signature(&image.head()?) {
        let what = "the disk begins like a compressed file, an archive or an image, but is imported as it is";
        all.push(format!("{what}: --format raw unpacks nothing"));
    }
    let snapshots = image.snapshot_names()?;
    if !snapshots.is_empty() {
        let what = "the image's internal snapshots are not imported, only its current state";
        all.push(format!("{what}: {snapshots:?}"));
    }
    Ok(all)
}

/// The warning for a volume that is larger than its image.
pub fn rounded_up(image_bytes: u64, size_bytes: u64, has_gpt: bool) -> Option<String> {
    let effect = if has_gpt {
        "the second partition table (GPT) is not at the end; the disk works, and `sgdisk -e DISK` \
         in the guest moves it"
    } else {
        "zeros were added at the end"
    };
    (size_bytes != image_bytes).then(|| {
        format!("the volume has {size_bytes} bytes and the image {image_bytes}, so {effect}")
    })
}

/// Whether the disk has a GPT for one sector size.
pub fn has_gpt(image: &Image) -> Result<bool> {
    Ok(gpt_sector_bytes(&image.head()?).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use ogee_common::limits::VOLUME_BYTES_MIN;

    #[test]
    fn the_volume_holds_the_image_whole() {
        assert_eq!(target_size(5 << 30, None, 512).expect("fits"), 5 << 30);
        assert_eq!(target_size((5 << 30) + 1, None, 4096).expect("fits"), (5 << 30) + 4096);
        assert_eq!(target_size(0, None, 512).expect("fits"), VOLUME_BYTES_MIN);
        assert_eq!(target_size(5 << 30, Some(6 << 30), 512).expect("fits"), 6 << 30);
        assert_eq!(
            target_size(5 << 30, Some(4 << 30), 512).expect_err("too small").kind(),
            ErrorKind::Usage
        );
        assert_eq!(
            target_size(VOLUME_BYTES_MAX + 1, None, 512).expect_err("too large").kind(),
            ErrorKind::Usage
        );
    }
}
