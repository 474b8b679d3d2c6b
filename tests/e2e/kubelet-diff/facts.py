"""Collects what the pods got from the API, containerd and the kernel, without asking the kubelet.

A fact has a key such as `grafana containers main env HOME`. Generated names, addresses and times are masked.
"""
import base64
import json
import os
import pathlib
import re
import stat

import node

MASKS = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"(?<!sha256:)\b[0-9a-f]{64}\b", "ID"),
    (r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)", "TIME"),
    (r"\.\.\d[\d_.]+", "..VERSION"),
    (r"kube-api-access-\w{5}", "kube-api-access"),
    (r"eyJ[\w-]+\.[\w-]+\.[\w-]+", "TOKEN"),
    (r"(containers/[\w-]+)/(message-\d+|[0-9a-f]{8})\b", r"\1/MESSAGE"),
    (r"(volume-subpaths)/\S+", r"\1/NAME"),
    # The first host ID of a user namespace.
    (r"\b(\d{6,}):\1$", "USERNS"),
    (r"/proc/\d+/", "/proc/PID/"),
    (r"^(/kubelet-diff-\w+)?/(kubepods|xebec-[^/]*)/", "/kubepods/"),
]
CGROUP_FILES = ["cpu/cpu.shares", "cpu/cpu.cfs_quota_us", "memory/memory.limit_in_bytes", "/cpu.weight", "/cpu.max", "/memory.max"]
KEYS = ("mountPath", "destination", "name", "type")


def flatten(value, key):
    if isinstance(value, list) and value and isinstance(value[0], dict):
        field = next((field for field in KEYS if all(field in item for item in value)), None)
        is_unique = field and len({item[field] for item in value}) == len(value)
        value = {item[field] if is_unique else index: item for index, item in enumerate(value)}
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from flatten(inner, f"{key} {name}")
    elif value is not None:
        yield key, value if isinstance(value, str) else json.dumps(value)


def describe(path):
    info = path.lstat()
    if stat.S_ISLNK(info.st_mode):
        return {"link": os.readlink(path)}
    found = {"mode": f"{stat.filemode(info.st_mode)} {info.st_uid}:{info.st_gid}"}
    if stat.S_ISREG(info.st_mode):
        found["content"] = path.read_text(errors="backslashreplace")
    return found


def tree(root):
    return {str(path.relative_to(root)): describe(path) for path in [root, *root.rglob("*")]} if root.exists() else {}


def mounts(process, destinations):
    """Returns the kernel's view of the mounts at `destinations`."""
    found = {}
    for line in (process / "mountinfo").read_text().splitlines():
        own, file_system = (part.split() for part in line.split(" - "))
        if own[4] in destinations:
            propagation = [tag.split(":")[0] for tag in own[6:]]
            found[own[4]] = {"options": own[5], "propagation": propagation, "fs": f"{file_system[0]} {file_system[-1]}"}
    return found


def container(spec, pid):
    process = pathlib.Path("/proc", pid)
    variables = dict(entry.split("=", 1) for entry in spec["process"].pop("env"))
    bound = {mount["destination"] for mount in spec["mounts"] if mount.get("type") == "bind"}
    # Their order has no meaning.
    spec["process"]["user"].get("additionalGids", []).sort()
    spec["linux"]["maskedPaths"] = dict.fromkeys(spec["linux"].get("maskedPaths", []), True)
    files = {path: describe(process / "root" / path.lstrip("/")) for path in bound}
    return {"env": variables, "mounts": mounts(process, bound), "files": files, "oci": spec}


def sandbox(info):
    """Returns what CNI plugins and virtual machine runtimes learn of a pod, and the settings of its cgroup."""
    extension = info["Extensions"]["io.cri-containerd.sandbox.metadata"]
    config = json.loads(base64.b64decode(extension["value"]))["Metadata"]["Config"]
    config["cgroup"] = {}
    for controller, name in (file.split("/") for file in CGROUP_FILES):
        path = pathlib.Path(f"/sys/fs/cgroup/{controller}/{config['linux']['cgroup_parent']}/{name}")
        if path.exists():
            config["cgroup"][name] = path.read_text().strip()
    return config


def collect(site):
    pods, events = site.list("pods"), site.list("events")
    seen = {"hostPath": tree(pathlib.Path(node.HOST_PATHS))}
    [own] = site.list("nodes")
    seen["node"] = {"labels": own["metadata"]["labels"], "status": own["status"]}
    for pod in pods:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        seen[name] = {
            "status": pod["status"],
            "events": {event["reason"]: event["type"] for event in events
                       if event["involvedObject"].get("uid") == uid and event["source"].get("component") == "kubelet"},
            "dir": tree(site.root_dir / "pods" / uid),
            "logs": tree(pathlib.Path(f"/var/log/pods/default_{name}_{uid}")),
            "log-links": {os.readlink(link): link.name for link in pathlib.Path("/var/log/containers").glob(f"{name}_*")},
            "containers": {},
        }
    for task, pid, _ in (line.split() for line in site.ctr("tasks", "list").splitlines()[1:]):
        info = json.loads(site.ctr("containers", "info", task))
        pod = seen[info["Labels"]["io.kubernetes.pod.name"]]
        if name := info["Labels"].get("io.kubernetes.container.name"):
            pod["containers"][name] = container(info["Spec"], pid)
        else:
            pod["sandbox"] = sandbox(info)
    addresses = {pod["metadata"]["name"]: pod["status"].get("podIP") for pod in pods}
    found = {}
    for name, value in seen.items():
        masks = [(re.escape(str(site.work)), "WORK"), (re.escape(site.address) + r"\b", "NODE_IP"), *MASKS]
        if addresses.get(name):
            masks.append((re.escape(addresses[name]) + r"\b", "POD_IP"))
        found.update((mask(key, masks), mask(text, masks)) for key, text in flatten(value, name))
    return found


def mask(text, masks):
    for pattern, replacement in masks:
        text = re.sub(pattern, replacement, text)
    return text
