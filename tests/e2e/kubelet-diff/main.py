#!/usr/bin/env python3
"""Differential test: runs the same pods under Xebec's kubelet and then under upstream's, and compares what they get.

Fails on any difference that known-differences.txt does not explain. Run it in scripts/sandbox, as root.
"""
import argparse
import collections
import fnmatch
import json
import pathlib
import sys
import time

import yaml

import facts
import node

HERE = pathlib.Path(__file__).parent
# Upstream completes a status in later syncs, and events are sent in the background.
SETTLE_SECONDS = 10
# Until its first housekeeping, which runs every 2 s, upstream's kubelet also sets up the volumes of pods that it has
# rejected (see `podsSynced` in pod_workers.go). The node can be ready before that.
STARTUP_SECONDS = 5


def has_settled(pod):
    """A pod is observed when it is ready or has failed, or when its status has the text of its annotation `until`."""
    if pod["status"]["phase"] == "Failed":
        return True
    until = pod["metadata"].get("annotations", {}).get("until")
    if until:
        return until in json.dumps(pod["status"])
    return any(one["type"] == "Ready" and one["status"] == "True" for one in pod["status"].get("conditions", []))


def observe(site, pods):
    node.wait("nodes that are not ready", site.unready_nodes)
    time.sleep(STARTUP_SECONDS)
    site.create(pods)
    node.wait("pods that have not settled", lambda: [pod["status"] for pod in site.list("pods") if not has_settled(pod)])
    time.sleep(SETTLE_SECONDS)
    found = facts.collect(site)
    site.client("delete", "pods", "--all", "--grace-period=1")
    node.wait("pods that are not deleted", lambda: [pod["metadata"]["name"] for pod in site.list("pods")])
    return found


def known_differences():
    """Returns the reason for each pattern."""
    known, reason = {}, None
    for line in (HERE / "known-differences.txt").read_text().splitlines():
        if line.startswith("# "):
            reason = line[2:]
        elif line:
            known[line] = reason
    return known


def compare(ours, theirs):
    """Prints the differences, and returns the number of those without a reason."""
    known = known_differences()
    keys = sorted(ours.keys() | theirs.keys())
    reasons = collections.Counter()
    for key in keys:
        if ours.get(key) != theirs.get(key):
            reason = next((known[pattern] for pattern in known if fnmatch.fnmatchcase(key, pattern)), None)
            reasons[reason] += 1
            if not reason:
                print(f"{key}\n  xebec:    {ours.get(key)!r}\n  upstream: {theirs.get(key)!r}")
    unexplained = reasons.pop(None, 0)
    for reason, count in reasons.most_common():
        print(f"{count:5} {reason}")
    print(f"{len(keys)} facts compared: {reasons.total()} known differences, {unexplained} unexplained")
    return unexplained


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--xebec", required=True, help="the xebec binary")
    parser.add_argument("--kubelet", required=True, help="upstream's kubelet")
    parser.add_argument("--dir", required=True, type=pathlib.Path, help="directory for the logs and the facts")
    args = parser.parse_args()
    if not pathlib.Path("/run/host-network").exists():
        parser.error("this test changes /var/lib and the network; run it in tests/e2e/scripts/sandbox")
    args.dir.mkdir(parents=True, exist_ok=True)
    with node.site(args.xebec, args.dir) as site:
        manifest = yaml.safe_load((HERE / "pods.yaml").read_text().replace("REGISTRY", site.registry))
        site.create(manifest["objects"])
        pods = [{"apiVersion": "v1", "kind": "Pod", **pod} for pod in manifest["pods"]]
        observed = []
        for name, kubelet in ("xebec", site.our_kubelet()), ("upstream", site.upstream_kubelet(args.kubelet)):
            print(f"running {len(pods)} pods under the kubelet of {name}", flush=True)
            with kubelet:
                observed.append(observe(site, pods))
            (args.dir / f"{name}.json").write_text(json.dumps(observed[-1], indent=1, sort_keys=True))
    return 1 if compare(*observed) else 0


if __name__ == "__main__":
    sys.exit(main())
