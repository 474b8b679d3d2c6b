//! The `--node-label` and `--node-taint` flags of `xebec worker` and `xebec master`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use apimachinery::names;
use clap::Args;
use client::k8s_openapi::api::core::v1::Taint;

/// The value of `--node-taint` that stands for no taint.
const NONE: &str = "none";

/// The labels and taints with which a node registers.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// Label of this node. Can be repeated.
    #[arg(long, alias = "node-labels", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    pub node_label: Vec<String>,
    /// Taint with which this node first registers, or `none`. Can be repeated [default on a master:
    /// node-role.kubernetes.io/control-plane:NoSchedule].
    #[arg(long, alias = "register-with-taints", value_name = "KEY[=VALUE]:EFFECT", value_delimiter = ',', value_parser = taint)]
    pub node_taint: Vec<String>,
}

impl NodeArgs {
    /// Returns the labels by key.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let pairs = self.node_label.iter().filter_map(|label| label.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Returns the taints, without `none`.
    pub fn taints(&self) -> Vec<Taint> {
        self.node_taint.iter().filter_map(|text| parse_taint(text).ok()).collect()
    }

    /// Returns the flags as command-line arguments.
    pub fn to_args(&self) -> Vec<String> {
        let labels = self.node_label.iter().map(|label| format!("--node-label={label}"));
        labels.chain(self.node_taint.iter().map(|taint| format!("--node-taint={taint}"))).collect()
    }
}

fn check_pair(key: &str, value: &str) -> Result<()> {
    let errors = [names::qualified_name(key), names::label_value(value)].concat();
    ensure!(errors.is_empty(), "{}", errors.join(", "));
    Ok(())
}

fn label(text: &str) -> Result<String> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    check_pair(key, value)?;
    ensure!(
        admission::node_may_set_label(key),
        "a node may not set {key} on itself; use `kubectl label node`"
    );
    Ok(text.to_owned())
}

fn taint(text: &str) -> Result<String> {
    if text != NONE {
        parse_taint(text)?;
    }
    Ok(text.to_owned())
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (pair, effect) = text.split_once(':').context("expected KEY[=VALUE]:EFFECT or none")?;
    ensure!(
        matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute"),
        "the effect must be NoSchedule, PreferNoSchedule or NoExecute"
    );
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    check_pair(key, value)?;
    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_taints_are_validated() {
        assert!(label("disk=ssd").is_ok() && label("topology.kubernetes.io/zone=a").is_ok());
        for invalid in ["disk", "a b=c", "node-role.kubernetes.io/worker="] {
            assert!(label(invalid).is_err(), "{invalid}");
        }
        assert!(["gpu=yes:NoExecute", "gpu:NoSchedule", NONE].iter().all(|text| taint(text).is_ok()));
        assert!(["gpu", "gpu=yes:Never", ":NoSchedule"].iter().all(|text| taint(text).is_err()));
    }
}
