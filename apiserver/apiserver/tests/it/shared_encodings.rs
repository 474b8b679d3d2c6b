//! Lists and watches decode an object once per version and representation.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use http::Method;
use http_body_util::BodyExt;
use registry::{Environment, SystemEnvironment};
use serde_json::{Value, json};

use crate::allocations::measured;
use crate::api::{Api, call};

const PODS: &str = "/api/v1/namespaces/shared/pods";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A clock that the test sets, in seconds since the Unix epoch.
struct Clock(AtomicI64);

impl Environment for Clock {
    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::from_second(self.0.load(Ordering::Relaxed)).expect("a time")
    }

    fn new_uid(&self) -> String {
        SystemEnvironment.new_uid()
    }

    fn random(&self) -> u64 {
        SystemEnvironment.random()
    }
}

/// Creates a pod that is much larger when it is decoded than when it is stored.
async fn create(api: &Api, name: &str) {
    let env: Value = (0..200).map(|n| json!({"name": format!("E{n}")})).collect();
    let spec = json!({"containers": [{"name": "c", "image": "i:1", "env": env}]});
    api.post(PODS, &json!({"metadata": {"name": name, "managedFields": [{}]}, "spec": spec}))
        .await
        .expect(201);
}

#[tokio::test(start_paused = true)]
async fn shared_rows_equal_those_of_a_single_object_at_any_time() {
    let clock = Arc::new(Clock(AtomicI64::new(1_800_000_000)));
    let api = Api::configured(|config| config.environment = clock.clone()).await;
    api.with_namespace("shared").await;
    create(&api, "a").await;
    let get = async |path: String, accept| {
        api.send(Method::GET, &path, &[("accept", accept)], "").await.expect(200)
    };
    // The last reason looks like the placeholder of an age.
    for reason in ["One", "One", "Two", "\u{fdd0}1\u{fdd0}"] {
        api.merge(&format!("{PODS}/a/status"), &json!({"status": {"reason": reason}})).await;
        clock.0.fetch_add(70, Ordering::Relaxed);
        for include in ["None", "Metadata", "Object"] {
            let rows = get(format!("{PODS}?includeObject={include}"), TABLE).await["rows"].take();
            assert_eq!(rows, get(format!("{PODS}/a?includeObject={include}"), TABLE).await["rows"]);
            assert_eq!(rows[0]["cells"][2], reason);
        }
        let metadata = get(PODS.to_owned(), METADATA).await["items"][0]["metadata"].take();
        assert_eq!(metadata, get(format!("{PODS}/a"), "application/json").await["metadata"]);
    }
    assert_eq!(get(PODS.to_owned(), TABLE).await["rows"][0]["cells"][4], "4m40s");
}

#[tokio::test(start_paused = true)]
async fn only_the_first_reader_decodes() {
    let api = Api::start_follower().await;
    api.with_namespace("shared").await;
    for name in ["a", "b", "c", "d"] {
        create(&api, name).await;
    }
    for (query, accept) in [("", TABLE), ("", PROTOBUF), ("?watch=1", PROTOBUF)] {
        let read = async || {
            let response =
                call(&api.admin, Method::GET, &format!("{PODS}{query}"), &[("accept", accept)], "").await;
            assert_eq!(response.status(), 200);
            response.into_body().frame().await.expect("a frame").expect("data").into_data().expect("data")
        };
        let ((first, first_cost), (second, second_cost)) = (measured(read()).await, measured(read()).await);
        assert!(accept == TABLE || first == second);
        assert!(second_cost < first_cost / 3, "{accept}{query}: {first_cost} bytes, then {second_cost}");
    }
}
