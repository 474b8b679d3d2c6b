use super::*;

#[test]
fn proc_files_are_parsed() {
    let stat = "cpu  100 1 50 900 7 2 3 4 0 0\ncpu0 1 1 1 1\nbtime 1700000000\n";
    let meminfo = "MemTotal: 1000 kB\nMemFree: 100 kB\nMemAvailable: 400 kB\nAnonPages: 300 kB\n";
    let usage = parse(stat, meminfo);
    assert_eq!(usage.cpu_nanoseconds, 160 * NANOSECONDS_PER_TICK);
    assert_eq!((usage.memory_capacity_bytes, usage.working_set_bytes), (1000 * 1024, 600 * 1024));
    assert_eq!(usage.memory_available_bytes(), 400 * 1024);
    let net = "Inter-| Receive\n face |bytes\n  lo: 1 0 0 0 0 0 0 0 1 0\neth0: 5 1 0 0 0 0 0 0 6 1 0\n";
    assert_eq!(interfaces(net), [("eth0".to_owned(), 5, 6)]);
}

#[test]
fn disk_usage_includes_nested_files() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("d"))?;
    fs::write(dir.path().join("d/f"), vec![1; 100_000])?;
    let used = disk_usage(dir.path());
    assert!((100_000..200_000).contains(&used.bytes) && used.inodes == 2, "{used:?}");
    Ok(())
}

#[test]
fn disk_usage_includes_files_beyond_the_longest_path() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?.keep();
    let deepest = tree::tests::nest(&dir, 2100)?;
    let before = disk_usage(&dir).bytes;
    fs::write(tree::fd_path(&deepest).join("f"), vec![1; 100_000])?;
    drop(deepest);
    let after = disk_usage(&dir).bytes;
    tree::remove_tree(&dir)?;
    assert!(after >= before + 100_000, "{before} {after}");
    Ok(())
}

#[test]
fn disk_usage_counts_hard_links_once() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("f"), vec![1; 100_000])?;
    let before = disk_usage(dir.path());
    fs::hard_link(dir.path().join("f"), dir.path().join("checkpoint"))?;
    assert_eq!(disk_usage(dir.path()), before);
    Ok(())
}

#[test]
fn disk_usage_excludes_other_file_systems() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    let point = dir.path().join("remote");
    fs::create_dir(&point)?;
    if nix::mount::mount(Some("tmpfs"), &point, Some("tmpfs"), nix::mount::MsFlags::empty(), None::<&str>)
        .is_err()
    {
        crate::test_support::report_skipped("root");
        return Ok(());
    }
    let used = fs::write(point.join("f"), vec![1; 100_000]).map(|()| disk_usage(dir.path()));
    nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH)?;
    assert_eq!(used?, DiskUsage::default());
    Ok(())
}
