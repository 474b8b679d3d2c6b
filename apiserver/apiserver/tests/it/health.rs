//! The health endpoints under upstream's check names.

use crate::api::Api;

#[tokio::test]
async fn checks_can_be_requested_and_excluded_by_name() {
    let api = Api::start().await;
    for path in
        ["/readyz/etcd", "/healthz/etcd?verbose", "/healthz/poststarthook/rbac/bootstrap-roles", "/livez/log"]
    {
        let reply = api.get(path).await;
        assert_eq!((reply.code, &reply.bytes[..]), (200, &b"ok"[..]), "{path}");
    }
    let report = api.get("/readyz?verbose&exclude=etcd&exclude=none").await.bytes;
    let report = String::from_utf8_lossy(&report);
    assert!(report.contains("[+]etcd excluded: ok\n"), "{report}");
    let end = "warn: some health checks cannot be excluded: no matches for \"none\"\nreadyz check passed\n";
    assert!(report.ends_with(end), "{report}");
}
