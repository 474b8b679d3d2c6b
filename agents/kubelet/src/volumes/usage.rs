//! How full a volume is. The upstream counterpart is `volume.Metrics`.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

/// Bytes or inodes. Those that are reserved for root are neither used nor available.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Amounts {
    pub(crate) total: u64,
    pub(crate) used: u64,
    pub(crate) available: u64,
}

/// One measurement of a volume. What a CSI driver does not report is zero, as upstream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) bytes: Amounts,
    pub(crate) inodes: Amounts,
}

impl Usage {
    /// Measures the file system that contains `path`. Blocks for as long as that hangs.
    pub(crate) fn of_file_system(path: &Path) -> io::Result<Usage> {
        let found = statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        Ok(Usage {
            bytes: Amounts {
                total: bytes(found.blocks()),
                used: bytes(found.blocks().saturating_sub(found.blocks_free())),
                available: bytes(found.blocks_available()),
            },
            inodes: Amounts {
                total: found.files(),
                used: found.files().saturating_sub(found.files_free()),
                available: found.files_free(),
            },
        })
    }
}
