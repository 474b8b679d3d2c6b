use time::OffsetDateTime;

use super::*;
use crate::bootstrap::multi_host::{NewCluster, SetupOptions};
use crate::networking::Networking;

#[test]
fn masters_are_loaded_from_a_standalone_master_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let masters = ["b=10.0.0.2", "a=10.0.0.1"].map(|entry| entry.parse().expect("NAME=ADDRESS")).to_vec();
    let new_cluster = Some(NewCluster { masters, networking: Networking::default() });
    let options =
        SetupOptions { name: "a".to_owned(), dir: dir.path().to_owned(), address: None, new_cluster };
    let (config, _) = multi_host::prepare(&options, OffsetDateTime::now_utc())?;

    let masters = Masters::load(dir.path())?;
    let named = |name: &str, url: &str| (name.to_owned(), url.to_owned());
    assert_eq!(masters.cluster, config.cluster_id);
    assert_eq!(masters.urls, [named("a", "https://10.0.0.1:6443"), named("b", "https://10.0.0.2:6443")]);
    Ok(())
}
