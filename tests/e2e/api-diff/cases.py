"""The requests: every sample in several encodings, then seeded mutations of the samples.

A mutation removes or replaces a field, or adds a scalar field that upstream's OpenAPI schema declares. It is sent
as a create, an update or a status update. Compared writes are dry runs or are undone, so cases are independent.
"""
import copy
import dataclasses
import functools
import ipaddress
import json
import pathlib
import typing

import yaml

import servers

HERE = pathlib.Path(__file__).parent
SAMPLES = [HERE / "../../../apiserver/kinds/tests/objects.yaml", HERE / "samples.yaml"]
NAMESPACE = "kinds"
# The reference has no quota controller, so a stored quota would make it reject the other samples.
QUOTA_NAMESPACE = "quota"
WRITE = "?fieldManager=api-diff"
DRY_RUN = WRITE + "&dryRun=All"
PROTOBUF = "application/vnd.kubernetes.protobuf"
REMOVED = "(removed)"
# Storing these would change how later requests are served, or lets a controller delete them.
CREATE_ONLY = ("APIService", "CertificateSigningRequest", "Admission", "Webhook", "FlowSchema", "IPAddress", "ServiceCIDR")
YAML_SCALARS = ["yes", "Off", "n", "0644", "0o17", "089", "1_000", "0x1F", "1e3", "1:30", "~", "2001-02-03", "'no'"]
STRINGS = ["", "other", "Not Valid!", "a.b", "../x", "x" * 64]
QUANTITIES = ["0", "-1", "100u", "1.5Gi", "1e3"]
NUMBERS = [0, 1, -1, 65536]


def whole(body):
    """Returns an object without the identity of the client that requested a certificate."""
    if "signerName" in body.get("spec", {}):
        for name in ("username", "uid", "groups", "extra"):
            body["spec"].pop(name, None)
    return body


def client_written(body):
    """Returns the part of an object that controllers, which only Xebec runs, leave alone."""
    metadata = body["metadata"]
    owned = [entry for entry in metadata.get("managedFields", []) if entry["manager"] == "api-diff"]
    return {**whole(body), "status": None, "metadata": {"labels": metadata.get("labels"), "managedFields": owned}}


@dataclasses.dataclass
class Case:
    name: str
    run: typing.Callable
    view: typing.Callable = whole
    sample: object = None
    is_baseline: bool = False


def request(*arguments, **options):
    return lambda client: client.send(*arguments, **options)


class Sample:
    def __init__(self, body, index, reference):
        self.status = body.pop("status", None)
        for allocated in ("clusterIP", "clusterIPs"):  # The Service range depends on the directory.
            body.get("spec", {}).pop(allocated, None)
        self.body, self.kind = body, body["kind"]
        self.name = body.setdefault("metadata", {}).setdefault("name", f"example-{index}")
        root = ("/apis/" if "/" in body["apiVersion"] else "/api/") + body["apiVersion"]
        resources = fetch(reference, root)["resources"]
        resource = next(found for found in resources if found["kind"] == self.kind and "/" not in found["name"])
        namespace = QUOTA_NAMESPACE if self.kind == "ResourceQuota" else NAMESPACE
        self.collection = f"{root}{f'/namespaces/{namespace}' if resource['namespaced'] else ''}/{resource['name']}"
        self.path = f"{self.collection}/{self.name}"
        self.schemas = fetch(reference, "/openapi/v3" + root)["components"]["schemas"]
        self.schema = next(schema for name, schema in self.schemas.items() if name.endswith("." + self.kind))

    def mutations(self, value, schema, path=()):
        """Yields the path of each field that can be mutated, with its possible new values."""
        reference, schema = self.resolve(schema)
        if isinstance(value, list):
            yield path, [REMOVED, value + value[:1]]
            for index, item in enumerate(value):
                yield from self.mutations(item, schema.get("items", {}), path + (index,))
        elif isinstance(value, dict):
            if path:
                yield path, [REMOVED, {}]
            declared = schema.get("properties", {})
            for name in sorted((value.keys() | declared.keys()) - {"apiVersion", "kind", "metadata"}):
                child = declared.get(name, schema.get("additionalProperties", {}))
                yield from self.mutations(value.get(name), child, path + (name,))
        else:
            by_type = {"boolean": [False, True], "integer": NUMBERS, "string": STRINGS + schema.get("enum", [])}
            values = QUANTITIES if reference.endswith("Quantity") else by_type.get(schema.get("type"), [])
            if value is not None:
                yield path, [REMOVED] + values
            elif values and not (schema.get("type") == "string" and "format" in schema):
                yield path, values[:2] + schema.get("enum", [])

    def resolve(self, schema):
        reference = schema.get("allOf", [schema])[0].get("$ref", "")
        return reference, self.schemas[reference.rpartition("/")[2]] if reference else schema


@functools.cache
def fetch(client, path):
    return client.send("GET", path).body


def mutated(body, path, value):
    parent = body = copy.deepcopy(body)
    for key in path[:-1]:
        parent = parent[key]
    if value == REMOVED:
        del parent[path[-1]]
    else:
        parent[path[-1]] = value
    return body


def generate(ours, reference, random, count):
    """Yields the cases. Each must be run before the next is requested, because this also stores objects."""
    bodies = [body for file in SAMPLES for body in yaml.safe_load(file.read_text())]
    samples = [Sample(body, index, reference) for index, body in enumerate(bodies)]
    copy_storage_classes(ours, reference)
    for client in (ours, reference):
        for namespace in (NAMESPACE, QUOTA_NAMESPACE):
            client.send("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        client.send("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})

    for sample in samples:
        yield from encodings(sample, reference)
    for scalar in YAML_SCALARS:
        for field in ("holderIdentity", "leaseTransitions"):
            body = f"metadata: {{name: yaml}}\nspec: {{{field}: {scalar}}}".encode()
            path = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases{DRY_RUN}"
            yield Case(f"YAML {field}: {scalar}", request("POST", path, body, "application/yaml"))
    for name, sample, body, step in choose(random, count * 2 // 3, [(sample, sample.body) for sample in samples]):
        run = request("POST", sample.collection + (WRITE if sets_node_port(step) else DRY_RUN), body)
        yield Case(f"create {name}", then_delete(run, sample) if sets_node_port(step) else run, sample=sample)

    stored = [sample for sample in samples if not any(part in sample.kind for part in CREATE_ONLY)]
    # Limits come last, so that they do not affect the other samples.
    for sample in sorted(stored, key=lambda sample: sample.kind == "LimitRange"):
        sample.body["metadata"].pop("ownerReferences", None)  # The garbage collector would delete the object.
        if sample.kind == "Job":  # The Job controller would set a start time, which cannot be changed.
            sample.body["spec"]["managedBy"] = "example.com/api-diff"
        for client in (ours, reference):
            client.send("POST", sample.collection, sample.body)
    for name, sample, _, step in choose(random, count // 4, [(sample, sample.body) for sample in stored]):
        run = json_patch(sample.path + (WRITE if sets_node_port(step) else DRY_RUN), step)
        yield Case(f"update {name}", then_delete(run, sample) if sets_node_port(step) else run, client_written, sample)
        if sets_node_port(step):
            for client in (ours, reference):
                client.send("POST", sample.collection, sample.body)
    statuses = [(sample, {"status": sample.status}) for sample in stored if sample.status]
    for sample, _ in statuses:  # Both servers must start from the status that Xebec's controllers wrote.
        step = {"op": "add", "path": "/status", "value": ours.send("GET", sample.path).body.get("status", {})}
        json_patch(f"{sample.path}/status{WRITE}", step)(reference)
    for name, sample, body, _ in choose(random, count // 12, statuses):
        step = {"op": "add", "path": "/status", "value": body.get("status", {})}
        yield Case(f"status {name}", json_patch(f"{sample.path}/status{DRY_RUN}", step), lambda body: body["status"])


def json_patch(path, step):
    return request("PATCH", path, [step], "application/json-patch+json")


def sets_node_port(step):
    """Upstream checks the range of a node port only in a real write."""
    return step["path"].endswith(("/nodePort", "/healthCheckNodePort"))


def then_delete(run, sample):
    def run_and_delete(client):
        response = run(client)
        client.send("DELETE", sample.path)
        return response

    return run_and_delete


def copy_storage_classes(ours, reference):
    """Gives the reference Xebec's default class, which admission writes into claims."""
    path = "/apis/storage.k8s.io/v1/storageclasses"
    for item in ours.send("GET", path).body["items"]:
        metadata = {name: item["metadata"].get(name) for name in ("name", "annotations")}
        reference.send("POST", path, {**item, "metadata": metadata})


def encodings(sample, reference):
    name, target = f"{sample.kind} {sample.name}", sample.collection + DRY_RUN
    yield Case(f"create {name}", request("POST", target, sample.body), sample=sample, is_baseline=True)
    apply = request("PATCH", sample.path + DRY_RUN, sample.body, "application/apply-patch+yaml")
    yield Case(f"apply {name}", apply, sample=sample, is_baseline=True)

    def decoded_by_upstream(client):
        body = sample.body
        if sample.kind == "Service":  # Upstream's dry run allocates the network address, which it does not accept.
            address = ipaddress.ip_network(servers.service_range(client))[77]
            body = mutated(body, ("spec", "clusterIP"), str(address))
        encoded = client.send("POST", target, body, accept=PROTOBUF)
        return reference.send("POST", target, encoded.body, PROTOBUF) if encoded.ok else encoded

    yield Case(f"protobuf response {name}", decoded_by_upstream, client_written, sample)


def choose(random, count, bodies):
    """Yields mutations: a name, the sample, the mutated body and the equivalent JSON patch operation."""
    candidates = [(sample, body, path, value) for sample, body in bodies
                  for path, values in sample.mutations(body, sample.schema) for value in values]
    for sample, body, path, value in random.sample(candidates, min(count, len(candidates))):
        pointer = "".join("/" + str(key).replace("~", "~0").replace("/", "~1") for key in path)
        step = {"op": "remove"} if value == REMOVED else {"op": "add", "value": value}
        if isinstance(path[-1], int) and value != REMOVED:
            step["op"] = "replace"
        name = f"{sample.kind} {sample.name} {pointer} = {json.dumps(value)}"
        yield name, sample, mutated(body, path, value), {**step, "path": pointer}
