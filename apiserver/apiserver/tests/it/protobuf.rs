//! Tests of protobuf responses.

use apimachinery::GroupVersionKind;
use http::Method;
use http_body_util::BodyExt;
use kinds::protobuf::messages;
use serde_json::{Value, json};

use crate::api::{Api, call};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The header that client-go sends for built-in kinds.
const ACCEPT: [(&str, &str); 1] = [("accept", "application/vnd.kubernetes.protobuf,application/json")];

fn decode(body: &[u8]) -> Value {
    messages().decode(body, &GroupVersionKind::new("", "v1", "ConfigMap")).expect("protobuf")
}

#[tokio::test]
async fn get_list_and_watch_respond_in_protobuf() {
    let api = Api::start().await;
    let object = json!({"metadata": {"name": "c"}, "data": {"a": ""}, "binaryData": {"b": "AAE="}, "immutable": false});
    let created = api.post(CONFIG_MAPS, &object).await.expect(201);
    let one = api.send(Method::GET, &format!("{CONFIG_MAPS}/c"), &ACCEPT, "").await.bytes;
    assert_eq!(decode(&one), created);

    // A list ends with its last item, which is the object without its envelope.
    let list = api.send(Method::GET, CONFIG_MAPS, &ACCEPT, "").await.bytes;
    assert!(list.starts_with(b"k8s\0\x0a\x13\x0a\x02v1\x12\x0dConfigMapList"));
    assert!(list.ends_with(&one[b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12".len()..]));

    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "d"}})).await.expect(201);
    let path = format!("{CONFIG_MAPS}?watch=1&fieldSelector=metadata.name=c");
    let response = call(&api.admin, Method::GET, &path, &ACCEPT, "").await;
    assert_eq!(response.headers()["content-type"], "application/vnd.kubernetes.protobuf;stream=watch");
    let frame =
        response.into_body().frame().await.expect("an event").expect("data").into_data().expect("data");
    let (length, event) = frame.split_first_chunk().expect("a length");
    assert_eq!(u32::from_be_bytes(*length) as usize, event.len());
    assert!(event.starts_with(b"\x0a\x05ADDED\x12") && event.ends_with(&one));
}
