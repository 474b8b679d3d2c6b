"""The requests: every sample in several encodings, then seeded mutations of the samples.

A mutation removes or replaces a field, or adds a scalar field that upstream's OpenAPI schema declares. It is sent
as a create, an update or a status update. All compared writes are dry runs, so cases are independent.
"""
import copy
import dataclasses
import functools
import json
import pathlib
import typing

import yaml

HERE = pathlib.Path(__file__).parent
SAMPLES = [HERE / "../../../apiserver/kinds/tests/objects.yaml", HERE / "samples.yaml"]
NAMESPACE = "kinds"
DRY_RUN = "?dryRun=All&fieldManager=api-diff"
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


def request(*arguments):
    return lambda client: client.send(*arguments)


class Sample:
    def __init__(self, body, reference):
        self.status = body.pop("status", None)
        for allocated in ("clusterIP", "clusterIPs"):  # The two servers may have different ranges.
            body.get("spec", {}).pop(allocated, None)
        self.body, self.kind = body, body["kind"]
        self.name = body.setdefault("metadata", {}).setdefault("name", "example-" + body["apiVersion"][-2:])
        root = ("/apis/" if "/" in body["apiVersion"] else "/api/") + body["apiVersion"]
        resources = fetch(reference, root)["resources"]
        resource = next(found for found in resources if found["kind"] == self.kind and "/" not in found["name"])
        self.collection = f"{root}{f'/namespaces/{NAMESPACE}' if resource['namespaced'] else ''}/{resource['name']}"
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
    samples = [Sample(body, reference) for file in SAMPLES for body in yaml.safe_load(file.read_text())]
    for client in (ours, reference):
        client.send("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        client.send("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})

    for sample in samples:
        yield from encodings(sample, reference)
    for scalar in YAML_SCALARS:
        for field in ("holderIdentity", "leaseTransitions"):
            body = f"metadata: {{name: yaml}}\nspec: {{{field}: {scalar}}}".encode()
            path = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases{DRY_RUN}"
            yield Case(f"YAML {field}: {scalar}", request("POST", path, body, "application/yaml"))
    for name, sample, body, _ in choose(random, count * 2 // 3, [(sample, sample.body) for sample in samples]):
        yield Case(f"create {name}", request("POST", sample.collection + DRY_RUN, body), sample=sample)

    stored = [sample for sample in samples if not any(part in sample.kind for part in CREATE_ONLY)]
    # Quotas and limits come last, so that they do not affect the other samples.
    for sample in sorted(stored, key=lambda sample: sample.kind in ("LimitRange", "ResourceQuota")):
        for client in (ours, reference):
            client.send("POST", sample.collection, sample.body)
    for name, sample, _, step in choose(random, count // 4, [(sample, sample.body) for sample in stored]):
        yield Case(f"update {name}", json_patch(sample.path, step), client_written, sample)
    statuses = [(sample, {"status": sample.status}) for sample in stored if sample.status]
    for name, sample, body, _ in choose(random, count // 12, statuses):
        step = {"op": "add", "path": "/status", "value": body.get("status", {})}
        yield Case(f"status {name}", json_patch(sample.path + "/status", step), lambda body: body["status"])


def json_patch(path, step):
    return request("PATCH", path + DRY_RUN, [step], "application/json-patch+json")


def encodings(sample, reference):
    name, target = f"{sample.kind} {sample.name}", sample.collection + DRY_RUN
    yield Case(f"create {name}", request("POST", target, sample.body), sample=sample, is_baseline=True)
    apply = request("PATCH", sample.path + DRY_RUN, sample.body, "application/apply-patch+yaml")
    yield Case(f"apply {name}", apply, sample=sample, is_baseline=True)

    def decoded_by_upstream(client):
        encoded = client.send("POST", target, sample.body, accept=PROTOBUF)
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
