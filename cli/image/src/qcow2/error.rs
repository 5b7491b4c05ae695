//! Errors of qcow2 images. Each message says what was found and what the user can do about it.

/// Why an image was refused or could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Qcow2Error {
    /// The first four bytes are not `QFI\xfb`.
    #[error("not a qcow2 image (the first bytes are not QFI\\xfb)")]
    BadMagic,
    /// A version other than 2 and 3.
    #[error("unsupported qcow2 version {0}; expected 2 or 3")]
    Version(u32),
    /// The image has a backing file. The image's author chose its path, so the message must not
    /// advise flattening the image, which would copy that file of this host into it.
    #[error("the image refers to another file on this host, its backing file {name:?}")]
    BackingFile {
        /// The name as written in the image, shortened.
        name: String,
    },
    /// The image keeps its data in an external file, whose path its author also chose.
    #[error("the image refers to another file on this host, its external data file")]
    DataFile,
    /// The image is encrypted.
    #[error("the image is encrypted (method {0}); decrypt it first with qemu-img convert")]
    Encrypted(u32),
    /// The image requires an unsupported feature.
    #[error(
        "the image uses {0}, which is not supported; convert it first: qemu-img convert -O qcow2 IMAGE PLAIN.qcow2"
    )]
    Unsupported(Feature),
    /// A field of the header or an entry of a table is outside its range.
    #[error("{field} is {value:#x}, which is out of range: the image is damaged")]
    OutOfRange {
        /// The field's name in the specification.
        field: &'static str,
        /// Its value.
        value: u64,
    },
    /// Something lies beyond the end of the file.
    #[error(
        "{what} at byte {offset} is beyond the end of the file ({file_bytes} bytes): the image is \
         truncated"
    )]
    Truncated {
        /// The structure being read.
        what: &'static str,
        /// Byte offset in the file.
        offset: u64,
        /// The length of the file.
        file_bytes: u64,
    },
    /// A compressed cluster does not unpack to one cluster.
    #[error("the compressed cluster at byte {offset} cannot be decompressed: the image is damaged")]
    Inflate {
        /// Byte offset in the file.
        offset: u64,
        /// The decompressor's error, if any.
        #[source]
        source: Option<flate2::DecompressError>,
    },
    /// The file could not be read or written.
    #[error("{verb} {what} at byte {offset}")]
    Io {
        /// `read` or `write`.
        verb: &'static str,
        /// The structure being accessed.
        what: &'static str,
        /// Byte offset in the file.
        offset: u64,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
}

/// A feature that this reader does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Feature {
    /// Incompatible bit 4.
    #[error("extended L2 entries (subclusters)")]
    ExtendedL2,
    /// Compression type 1.
    #[error("zstd compression")]
    Zstd,
    /// Another compression type.
    #[error("compression type {0}")]
    Compression(u8),
    /// Unknown incompatible feature bits.
    #[error("unknown incompatible features ({0:#x})")]
    Bits(u64),
}
