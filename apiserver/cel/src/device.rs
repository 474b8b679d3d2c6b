//! The selectors of dynamic resource allocation. The upstream counterpart is `k8s.io/dynamic-resource-allocation/cel`.

use std::sync::LazyLock;

use resources::json::fields;
use serde_json::{Value, json};

use crate::bindings::Bindings;
use crate::decl::Decl;
use crate::meter::{Budget, EvalError, failure};
use crate::program::{CompileError, Env, Program};

/// A device as selectors see it: with its attributes and capacities grouped by domain.
#[derive(Debug)]
pub struct Device(Value);

impl Device {
    /// Converts an item of a ResourceSlice's `devices`. A name without a domain belongs to that of `driver`.
    pub fn new(driver: &str, device: &Value) -> Device {
        let by_domain = |map: &Value, value_of: fn(&Value) -> &Value| {
            let mut domains = json!({});
            for (name, entry) in fields(map) {
                let (domain, id) = name.split_once('/').unwrap_or((driver, name));
                domains[domain][id] = value_of(entry).clone();
            }
            domains
        };
        Device(json!({
            "driver": driver,
            "allowMultipleAllocations": device["allowMultipleAllocations"] == true,
            "attributes": by_domain(&device["attributes"], |attribute| attribute),
            "capacity": by_domain(&device["capacity"], |capacity| &capacity["value"]),
        }))
    }

    /// Evaluates a selector of [`compile`].
    pub fn matches(&self, selector: &Program, budget: &mut Budget) -> Result<bool, EvalError> {
        let output = selector.eval(&Bindings::new().json("device", &self.0), budget)?;
        output.as_bool().ok_or_else(|| failure("the result is not a bool"))
    }
}

/// Compiles an expression over `device`.
pub fn compile(expression: &str) -> Result<Program, CompileError> {
    static ENV: LazyLock<Env> = LazyLock::new(|| Env::new().variable("device", Decl::device()).bind_macro());
    ENV.compile(expression)
}

/// Returns whether `text` is valid as a version attribute.
pub fn is_version(text: &str) -> bool {
    crate::value::semver::Semver::parse(text, false).is_some()
}
