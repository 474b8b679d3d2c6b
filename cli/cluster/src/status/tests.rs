use super::*;
use crate::bootstrap::multi_host::{self, NewCluster, SetupOptions};
use crate::networking::Networking;

/// A listener that never accepts looks like a host that is powered off: nothing ever comes back.
#[tokio::test(start_paused = true)]
async fn silent_masters_mean_no_quorum_within_three_seconds() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let new_cluster = Some(NewCluster {
        masters: vec!["a=10.0.0.1".parse().expect("NAME=ADDRESS")],
        networking: Networking::default(),
    });
    let options =
        SetupOptions { name: "a".to_owned(), dir: dir.path().to_owned(), address: None, new_cluster };
    multi_host::prepare(&options, time::OffsetDateTime::now_utc())?;
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("https://{}", silent.local_addr()?);
    let urls = ["a", "b", "c"].map(|name| (name.to_owned(), url.clone())).to_vec();
    let masters = Masters { urls, ..Masters::load(dir.path())? };

    let started = Instant::now();
    let report = collect(Some(&ClusterDir::new(dir.path())?), &masters).await?;
    assert!(started.elapsed() < Duration::from_secs(3));
    assert_eq!(verdict::judge(&report).0, verdict::Verdict::NoQuorum, "{report:?}");
    Ok(())
}
