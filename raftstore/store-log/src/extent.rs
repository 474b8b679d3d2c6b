//! The extent file, which records how far the WAL has reached. A log that lost its end, or all of its files,
//! is valid in itself, so the evidence has to be kept outside its directory.
//!
//! The extent is a lower bound. It is written at every open and rotation, and only after what it describes is
//! durable, so no crash can leave it ahead of an intact log.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, BytesMut};
use store_env::{Disk, DiskFile, OpenMode};

use crate::segment::{DiskFailure, with_path};

/// Size of the two fields. They and their checksum fit in one sector, so they are overwritten in place.
const FIELD_BYTES: usize = 16;

/// A position that the WAL has durably reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The generation of the newest segment.
    pub(crate) generation: u64,
    /// The sequence number of the last frame.
    pub(crate) sequence: u64,
}

/// The open extent file.
pub(crate) struct ExtentFile<F> {
    path: PathBuf,
    file: F,
}

impl<F: DiskFile> ExtentFile<F> {
    /// Opens or creates the extent file of the WAL in `dir`.
    pub(crate) async fn open(disk: &impl Disk<File = F>, dir: &Path) -> Result<Self, DiskFailure> {
        let path = dir.with_extension("extent");
        let file = with_path(&path, disk.open(&path, OpenMode::Write).await)?;
        Ok(ExtentFile { path, file })
    }

    /// Returns the recorded extent. A new or invalid file proves nothing, and yields the empty extent.
    pub(crate) async fn read(&self) -> Result<Extent, DiskFailure> {
        let bytes = with_path(&self.path, self.file.read_at(0, FIELD_BYTES + 4).await)?;
        Ok(match bytes.split_at_checked(FIELD_BYTES) {
            Some((mut fields, crc)) if crc == crc32c::crc32c(fields).to_le_bytes() => {
                Extent { generation: fields.get_u64_le(), sequence: fields.get_u64_le() }
            }
            _ => Extent::default(),
        })
    }

    /// Durably records `extent`, unless the disk is full: the previous extent is still a lower bound.
    pub(crate) async fn write(&self, extent: Extent) -> Result<(), DiskFailure> {
        let mut bytes = BytesMut::new();
        bytes.put_u64_le(extent.generation);
        bytes.put_u64_le(extent.sequence);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        match self.file.write_at_and_sync(0, bytes.freeze()).await {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                tracing::warn!(file = %self.path.display(), %error, "failed to record the extent of the WAL");
                Ok(())
            }
            written => with_path(&self.path, written),
        }
    }
}
