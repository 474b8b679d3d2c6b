"""The cluster of docs/guide/production.md: three masters, three workers, Flux, and two databases with their clients."""

import contextlib
import json
import re
import shutil
import time

import oci
from common import TESTDATA, install, output, read, run, start, temporary_directory, write
from databases import CloudNativePG, Patroni
from machines import TEMPLATE, UPSTREAM, Machine, install_template
from trial import GATEWAY, REGISTRY, WORK, kubectl, note, require, require_documented, within

CHECKOUT = WORK / "checkout"
MASTERS = [Machine(f"m{number}", f"10.0.0.{number}", TEMPLATE) for number in (1, 2, 3)]
WORKERS = [Machine(f"w{number}", f"10.0.0.1{number}", TEMPLATE) for number in (1, 2, 3)]
MACHINES = {machine.name: machine for machine in MASTERS + WORKERS}
CLOUDNATIVE_PG, PATRONI = DATABASES = [CloudNativePG(), Patroni()]
PATIENCE_SECONDS = 600


def eventually(function, *arguments):
    return within(PATIENCE_SECONDS, function, *arguments, interval=4)


def follow(script):
    """Runs a command of the guide on the operator's machine, in the checkout."""
    require_documented("production", script)
    run("sh", "-ec", 'kubectl() { "$KUBECTL" "$@"; }; ' + script, cwd=CHECKOUT)


def push_images():
    """Pushes the images under the names that the manifests use. The workers' mirror makes up for the registries."""

    def push(image, config, layer):
        oci.push(WORK / "registry", REGISTRY, image, config, [layer])

    for owner, name, version in re.findall(r"/(\S+)/(\S+)@(\S+)", read(UPSTREAM / "repository/versions.txt")):
        program, tag = (f"/{name}", version) if owner == "fluxcd" else ("/manager", version.removeprefix("v"))
        with temporary_directory() as layer:
            layer.chmod(0o755)
            install(UPSTREAM / "bin" / name, f"{layer}{program}")
            if name == "cloudnative-pg":
                # The operator looks here for the architectures that it supports.
                (layer / "operator").mkdir()
                (layer / "operator/manager_amd64").hardlink_to(layer / "manager")
            push(f"{owner}/{name}:{tag}", {"Entrypoint": [program], "User": "65534:65534"}, layer)
    with temporary_directory() as layer:
        layer.chmod(0o755)
        oci.add_busybox(layer)
        push("library/busybox:1", {"Env": ["PATH=/bin"]}, layer)
    config = {"Env": ["PATH=/usr/lib/postgresql/17/bin:/usr/bin"], "User": "26:26"}
    push("cloudnative-pg/postgresql:17", config, UPSTREAM / "postgresql")
    push("library/patroni:latest", {**config, "Cmd": ["/entrypoint.sh"]}, UPSTREAM / "postgresql")


def create_cluster(master_settings):
    first = MASTERS[0]
    for machine in MACHINES.values():
        machine.make_root()
        machine.power_on()
    for machine in MACHINES.values():
        within(120, machine.require_booted)
        role = "master" if machine in MASTERS else "worker"
        if machine is first:
            settings = "new-cluster: true\nvip: 10.0.0.100\nload-balancer-pool: 10.0.0.200-10.0.0.220\n"
            require_documented("production", settings)
        else:
            token = first.run("xebec token create " + ("--master" if role == "master" else f"--node-name {machine.name}"))
            settings = f"server: https://{first.address}:6443\ntoken: {token}\n"
        if role == "master":
            settings += master_settings
        write(machine.root / "etc/xebec/config.yaml", settings)
        machine.follow("production", f"systemctl enable --now xebec-{role}")
    first.follow("production", "sed -i /^new-cluster/d /etc/xebec/config.yaml")
    first.fetch_kubeconfig()


def commit(message):
    run("git", "add", "--all", cwd=CHECKOUT)
    run("git", "-c", "user.name=Operator", "-c", "user.email=operator@example.com", "-c", "core.hooksPath=/dev/null",
        "commit", "--quiet", "--message", message, cwd=CHECKOUT)


def edit(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, (CHECKOUT / path).read_text())
    require(count == 1, f"{path} matches {pattern} {count} times")
    write(CHECKOUT / path, text)


def serve_repository():
    shutil.copytree(UPSTREAM / "repository", CHECKOUT)
    edit("cluster/sync.yaml", r"url: .*", f"url: http://{GATEWAY}/cgi-bin/git/checkout")
    follow("git init --initial-branch main")
    commit("Create the cluster")
    write(WORK / "www/cgi-bin/git", "#!/bin/sh\nexec git http-backend\n", 0o755)
    start("busybox", "httpd", "-f", "-p", f"{GATEWAY}:80", "-h", WORK / "www",
          env={"GIT_PROJECT_ROOT": WORK, "GIT_HTTP_EXPORT_ALL": "1"})


def require_synced():
    head = output("git", "rev-parse", "HEAD", cwd=CHECKOUT)
    applied = kubectl("get", "kustomization", "apps", "-n", "flux-system", "-o", "jsonpath={.status.lastAppliedRevision}")
    require(applied.endswith(head), f"Flux has applied `{applied}` instead of {head}")


def install_flux():
    follow("kubectl apply --server-side -k cluster/flux")
    follow("kubectl wait --for condition=Established crd --all")
    follow("kubectl apply --server-side -f cluster/sync.yaml")
    eventually(require_synced)


def add_patroni():
    shutil.copytree(TESTDATA / "patroni", CHECKOUT / "apps/patroni")
    shutil.copy(UPSTREAM / "patroni/kubernetes/patroni_k8s.yaml", CHECKOUT / "apps/patroni")
    commit("Add Patroni")


def start_writers():
    eventually(PATRONI.replicate_synchronously)
    for database in DATABASES:
        eventually(database.require_replicated)
        database.start_writers(WORKERS)
    await_health()
    # The check for lost rows must be able to fail.
    for database in DATABASES:
        writers = database.writers
        row = min(writers.acknowledged.copy())
        writers.query(f"DELETE FROM written WHERE number = {row}")
        require(writers.lost_rows() == {row}, "a deleted row was not missed")
        writers.acknowledged.remove(row)


def await_health():
    eventually(MASTERS[0].run, "xebec status")
    for database in DATABASES:
        eventually(database.require_replicated)
        within(PATIENCE_SECONDS, database.writers.require_write_after, time.monotonic(), database.writers.urls)


@contextlib.contextmanager
def surviving(fault):
    """Fails unless the cluster and the databases are whole again after the block, and reports the outages."""
    started = time.monotonic()
    yield
    await_health()
    note(f"{fault}:")
    for database in DATABASES:
        writers = database.writers
        lost = eventually(writers.lost_rows)
        require(not lost, f"{database.name} lost the acknowledged rows {sorted(lost)}")
        note(f"  {database.name} took no write for {writers.longest_outage_since(started):.0f} s, "
             f"and has all {len(writers.acknowledged)} acknowledged rows")


def enable_fencing():
    for path in ("apps/database/namespace.yaml", "apps/patroni/namespace.yaml"):
        edit(path, 'fencing: "false"', 'fencing: "true"')
    commit("Fence the databases")


def leader_seen_by(master):
    return json.loads(kubectl("get", "--raw", "/xebec/v1/leader", "--server", f"https://{master.address}:6443"))["holder"]


@contextlib.contextmanager
def running_cluster(master_settings=""):
    """Runs the cluster during the block. `master_settings` are further lines for the masters' config.yaml."""
    with contextlib.ExitStack() as cleanup:
        for machine in MACHINES.values():
            cleanup.callback(machine.destroy)
        install_template()
        push_images()
        create_cluster(master_settings)
        serve_repository()
        install_flux()
        add_patroni()
        yield
