//! The real disk without free file descriptors. The limit applies to the whole process, so this file must hold
//! only one test.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use store_env::real::RealDisk;
use store_env::{Disk, OpenMode};

#[tokio::test]
async fn disk_waits_for_a_free_descriptor() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = RealDisk::open(directory.path())?;
    setrlimit(Resource::Nofile, Rlimit { current: Some(64), ..getrlimit(Resource::Nofile) })?;
    let leaked: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    let release = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        drop(leaked);
        Ok(())
    };
    let root = Path::new("");
    tokio::try_join!(
        disk.open(Path::new("file"), OpenMode::CreateNew),
        disk.create_dir_all(Path::new("a/b")),
        disk.list(root),
        disk.sync_dir(root),
        release,
    )?;
    assert_eq!(disk.list(root).await?, [Path::new("a"), Path::new("file")]);
    Ok(())
}
