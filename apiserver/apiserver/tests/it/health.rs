//! The health endpoints under upstream's check names.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use component_base::{Health, Impact, Job};
use store_api::StoreHandle;

use crate::api::Api;
use crate::store::TestStore;

#[tokio::test]
async fn a_read_may_take_two_seconds_while_a_master_holds_the_lease() {
    let store = Arc::new(TestStore::new());
    let api = Api::start_on(StoreHandle::new(store.clone()), None, None).await;
    tokio::time::pause();
    for (millis, code) in [(1900, 200), (2100, 500)] {
        // The result of the previous probe must expire.
        tokio::time::sleep(Duration::from_secs(1)).await;
        store.has_quorum.store(false, Ordering::Relaxed);
        let slow_read = async {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            store.has_quorum.store(true, Ordering::Relaxed);
        };
        let (reply, ()) = tokio::join!(api.get("/readyz/store"), slow_read);
        assert_eq!(reply.code, code, "after {millis} ms");
    }
}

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
async fn failing_job_is_reported_and_fails_readiness_only_if_required() {
    let health = Health::default();
    let api = Api::start_with_health(health.clone()).await;
    let get = async |path| {
        let reply = api.get(path).await;
        (reply.code, String::from_utf8_lossy(&reply.bytes).into_owned())
    };
    let optional = health.register(Job::new("optional", Impact::Warning, "mend it"));
    optional.fail(&"/private/path");
    let (code, report) = get("/readyz?verbose").await;
    assert!(code == 200 && report.contains("[!]task/optional warning: failing for "), "{report}");
    assert!(report.contains("mend it") && !report.contains("/private/path"), "{report}");
    assert!(get("/readyz/task/optional").await.1.contains("/private/path"));
    assert!(get("/metrics").await.1.contains("xebec_task_healthy{name=\"optional\",impact=\"warning\"} 0\n"));

    let required = health.register(Job::new("required", Impact::Unready, "mend it"));
    required.fail(&"broken");
    let (code, report) = get("/readyz").await;
    assert!(code == 500 && report.contains("[-]task/required failed"), "{report}");
    assert_eq!(get("/readyz?exclude=task/required").await.0, 200);
    assert_eq!(get("/livez").await.0, 200);
    required.succeed();
    assert_eq!(get("/readyz").await.0, 200);
}

#[tokio::test]
async fn debugging_pages_are_text_unless_their_kind_is_requested() {
    let api = Api::start().await;
    api.server.publish_flags([("name".to_owned(), "a".to_owned())].into());
    let healthy = r#"kubernetes_healthcheck{name="etcd",type="readyz"} 1"#;
    let version = format!("Emulation version: 1.{}", resources::version::KUBERNETES_MINOR);
    for (path, line) in [("/statusz", version.as_str()), ("/flagz", "name=a"), ("/metrics/slis", healthy)] {
        assert!(
            String::from_utf8_lossy(&api.get(path).await.bytes).lines().any(|found| found == line),
            "{path}"
        );
    }
    let accept = [("accept", "application/json;g=config.k8s.io;v=v1beta1;as=Flagz")];
    assert_eq!(api.send(http::Method::GET, "/flagz", &accept, "").await.expect(200)["flags"]["name"], "a");
    api.send(http::Method::GET, "/statusz", &accept, "").await.expect(406);
}
