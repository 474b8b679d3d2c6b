use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::resource::v1::DeviceRequestAllocationResult;
use client::k8s_openapi::serde::de::DeserializeOwned;
use client::resource_claims::results;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::error::DeviceError;
use super::extended;
use super::filter::PodDevices;
use super::inventory::Inventory;
use crate::snapshot::NodeView;

fn typed<T: DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).expect("a valid object"))
}

/// The one pool of a node, and the allocations so far.
struct Pool {
    slices: Vec<Value>,
    allocated: Vec<DeviceRequestAllocationResult>,
}

impl Pool {
    /// Creates devices named `0`, `1` and so on, and a counter `memory` of 4 in the set `gpu`.
    fn of(devices: impl IntoIterator<Item = Value>) -> Pool {
        let named = devices.into_iter().enumerate().map(|(index, mut device)| {
            device["name"] = json!(index.to_string());
            device
        });
        let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 2});
        let slice = |field: &str, items: Value| json!({"spec": {"driver": "d.io", "nodeName": "n", "pool": pool, field: items}});
        let counters = json!([{"name": "gpu", "counters": {"memory": {"value": "4"}}}]);
        Pool {
            slices: vec![slice("devices", named.collect()), slice("sharedCounters", counters)],
            allocated: Vec::new(),
        }
    }

    /// Allocates a claim with these exact requests, and returns the names of its devices.
    fn allocate(&mut self, requests: &[Value], constraints: Value) -> Result<String, DeviceError> {
        let requests = requests.iter().cloned().enumerate().map(|(index, mut request)| {
            request["deviceClassName"] = json!("class");
            json!({"name": format!("r{index}"), "exactly": request})
        });
        let claim = json!({"spec": {"devices": {"requests": requests.collect::<Value>(), "constraints": constraints}}});
        let pod = typed(json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}}));
        let slices: Vec<_> = self.slices.iter().cloned().map(typed).collect();
        let inventory = || Ok(Inventory::new(&slices, Vec::new(), self.allocated.iter()));
        let classes = vec![typed(json!({"metadata": {"name": "class"}}))];
        let devices =
            PodDevices::new(pod, |_| Some(typed(claim.clone())), classes, inventory, Timestamp::UNIX_EPOCH)?;
        let assignment = devices.assignment(&NodeView::new(typed(json!({"metadata": {"name": "n"}}))))?;
        let mut names = String::new();
        for mut result in results(&assignment.allocations[0].1).iter().cloned() {
            names += &result.device;
            result.share_id = result.consumed_capacity.as_ref().map(|_| "share".to_owned());
            self.allocated.push(result);
        }
        Ok(names)
    }

    #[track_caller]
    fn expect(&mut self, requests: &[Value], expected: Option<&str>) {
        assert_eq!(
            self.allocate(requests, Value::Null),
            expected.map(str::to_owned).ok_or(DeviceError::NoDevices)
        );
    }
}

fn on_bus(bus: usize) -> Value {
    json!({"attributes": {"bus": {"int": bus}}})
}

fn partition(memory: usize) -> Value {
    json!({"consumesCounters": [{"counterSet": "gpu", "counters": {"memory": {"value": memory.to_string()}}}]})
}

#[test]
fn the_search_agrees_with_an_enumeration() {
    let mut solved = 0;
    // Two bits for each of four devices, and one for the constraint.
    for case in 0..512_usize {
        let bus = |device: usize| case >> device & 1;
        let memory = |device: usize| 1 + (case >> (4 + device) & 1);
        let must_match = case >= 256;
        let expected = (0..64).map(|n| [n / 16, n / 4 % 4, n % 4]).find(|&[a, b, c]| {
            a < b
                && c != a
                && c != b
                && bus(c) == 1
                && (bus(a) == bus(b)) == must_match
                && memory(a) + memory(b) + memory(c) <= 4
        });
        let mut pool = Pool::of((0..4).map(|index| {
            let mut device = partition(memory(index));
            device["attributes"] = on_bus(bus(index))["attributes"].take();
            device
        }));
        let picky = json!({"selectors": [{"cel": {"expression": "device.attributes['d.io'].bus == 1"}}]});
        let kind = if must_match { "matchAttribute" } else { "distinctAttribute" };
        let found =
            pool.allocate(&[json!({"count": 2}), picky], json!([{"requests": ["r0"], kind: "d.io/bus"}]));
        assert_eq!(
            found,
            expected.map(|[a, b, c]| format!("{a}{b}{c}")).ok_or(DeviceError::NoDevices),
            "case {case}"
        );
        solved += usize::from(found.is_ok());
    }
    assert!((100..400).contains(&solved), "{solved}");
}

#[test]
fn only_admin_access_reaches_a_device_in_use() {
    let mut pool = Pool::of([json!({}), json!({})]);
    pool.expect(&[json!({})], Some("0"));
    pool.expect(&[json!({"allocationMode": "All"})], None);
    pool.expect(&[json!({"allocationMode": "All", "adminAccess": true})], Some("01"));
    pool.expect(&[json!({})], Some("1"));
    pool.expect(&[json!({})], None);
}

#[test]
fn shares_are_rounded_up_and_consume_counters_once() {
    let mut shared = partition(3);
    shared["allowMultipleAllocations"] = json!(true);
    shared["capacity"] = json!({"rate": {"value": "10", "requestPolicy": {"default": "2", "validRange": {"min": "2", "step": "2"}}}});
    let mut pool = Pool::of([shared, partition(2), partition(1)]);
    let rate = |amount: &str| json!({"capacity": {"requests": {"rate": amount}}});
    pool.expect(&[rate("3"), rate("3")], Some("00"));
    pool.expect(&[rate("3")], None);
    pool.expect(&[json!({}), json!({})], Some("02"));
    pool.expect(&[json!({})], None);
}

#[test]
fn a_pool_is_unusable_while_it_is_being_replaced() {
    let mut pool = Pool::of([json!({})]);
    pool.slices[0]["spec"]["pool"]["generation"] = json!(2);
    assert_eq!(pool.allocate(&[json!({})], Value::Null), Err(DeviceError::Pool("d.io/p".to_owned())));
}

#[test]
fn another_node_cannot_hide_a_pool() {
    for owner in [json!("n"), Value::Null] {
        for (generation, count) in [(1, 1), (1, 2), (9, 1), (9, 2)] {
            let mut pool = Pool::of([json!({})]);
            for slice in &mut pool.slices {
                slice["spec"]["nodeName"] = owner.clone();
            }
            let forged = json!({"name": "p", "generation": generation, "resourceSliceCount": count});
            pool.slices.push(json!({"spec": {"driver": "d.io", "nodeName": "other", "pool": forged}}));
            pool.expect(&[json!({"allocationMode": "All"})], Some("0"));
        }
    }
}

#[test]
fn a_pool_can_span_nodes() {
    for owner in [json!("other"), Value::Null] {
        let mut pool = Pool::of([partition(4)]);
        pool.slices[1]["spec"]["nodeName"] = owner;
        pool.expect(&[json!({})], Some("0"));
    }
}

#[test]
fn a_hopeless_search_ends() {
    Pool::of((0..15).map(on_bus)).expect(&vec![json!({}); 16], None);
    let mut pool = Pool::of((0..124).map(|index| on_bus(index % 31)));
    let found = pool.allocate(&[json!({"count": 32})], json!([{"distinctAttribute": "d.io/bus"}]));
    assert_eq!(found, Err(DeviceError::TooComplex));
}

#[test]
fn init_containers_borrow_extended_resources() {
    let container =
        |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"a.io/gpu": count}}});
    let spec = json!({"initContainers": [container("a", "3"), container("b", "5")], "containers": [container("c", "2")]});
    let pod: Arc<Pod> = typed(json!({"spec": spec}));
    let (claim, status) = extended::claim(&pod, &[("a.io/gpu".to_owned(), "class".to_owned())].into());
    let request = |name: &str, count: i64| json!({"name": name, "exactly": {"deviceClassName": "class", "count": count}});
    let expected = json!([request("container-2-request-0", 2), request("container-1-request-0", 3)]);
    assert_eq!(json!(claim)["spec"]["devices"]["requests"], expected);
    assert_eq!(
        status.request_mappings.iter().map(|it| it.container_name.as_str()).collect::<String>(),
        "abcab"
    );
}

#[test]
fn large_parameters_are_not_copied_for_every_node() {
    let feasible_nodes = |parameter_bytes: usize| {
        let config = json!({"opaque": {"driver": "d.io", "parameters": {"p": "x".repeat(parameter_bytes)}}});
        let claim = typed(json!({"spec": {"devices": {"config": vec![config; 32]}}}));
        let pod = typed(json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}}));
        let inventory = || Ok(Inventory::default());
        let devices =
            PodDevices::new(pod, |_| Some(Arc::clone(&claim)), Vec::new(), inventory, Timestamp::UNIX_EPOCH);
        let devices = devices.expect("a valid claim");
        let nodes =
            (0..500).map(|number| NodeView::new(typed(json!({"metadata": {"name": format!("n{number}")}}))));
        nodes.filter(|node| devices.assignment(node).is_ok()).count()
    };
    assert_eq!(feasible_nodes(100), 500);
    assert!((1..50).contains(&feasible_nodes(10_000)));
}
