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

#[tokio::test]
async fn debugging_pages_are_text_unless_their_kind_is_requested() {
    let api = Api::start().await;
    api.server.publish_flags([("name".to_owned(), "a".to_owned())].into());
    let healthy = r#"kubernetes_healthcheck{name="etcd",type="readyz"} 1"#;
    for (path, line) in
        [("/statusz", "Emulation version: 1.36"), ("/flagz", "name=a"), ("/metrics/slis", healthy)]
    {
        assert!(
            String::from_utf8_lossy(&api.get(path).await.bytes).lines().any(|found| found == line),
            "{path}"
        );
    }
    let accept = [("accept", "application/json;g=config.k8s.io;v=v1beta1;as=Flagz")];
    assert_eq!(api.send(http::Method::GET, "/flagz", &accept, "").await.expect(200)["flags"]["name"], "a");
    api.send(http::Method::GET, "/statusz", &accept, "").await.expect(406);
}
