"""The requests that do not depend on a kind: discovery, OpenAPI, health, list and delete options, content
negotiation, impersonation, patches, and seeded sequences of server-side apply.

They run after `cases.generate`, whose namespace they use.
"""
import urllib.parse

from cases import DRY_RUN, NAMESPACE, Case, client_written, fetch, request

CORE = f"/api/v1/namespaces/{NAMESPACE}"
MAPS, TEMPLATES = CORE + "/configmaps", CORE + "/podtemplates"
APPLY, MERGE = "application/apply-patch+yaml", "application/merge-patch+json"
JSON_PATCH, STRATEGIC = "application/json-patch+json", "application/strategic-merge-patch+json"
ENDPOINTS = """/ /api /apis/ /apis/batch /apis/none /version /healthz /livez/ping /readyz?exclude=etcd /readyz/none
    /statusz /flagz /metrics /metrics/slis /openapi/v2 /openapi/v3 /openapi/v3/version /openapi/v3/apis/batch
    /.well-known/openid-configuration /openid/v1/jwks""".split()
LIST_QUERIES = [
    "limit=1", "limit=-3", "limit=one", "continue=bad", "resourceVersion=0", "resourceVersion=one", "watch=0",
    "resourceVersionMatch=NotOlderThan", "resourceVersion=0&resourceVersionMatch=Exact", "sendInitialEvents=false",
    "timeoutSeconds=one", "timeout=one", "fieldSelector=metadata.name!=p-0", "fieldSelector=immutable=true",
]
SELECTORS = ["rank", "!rank", "rank>0", "rank<a", "rank in (0,2)", "rank notin ()", "rank!=", "rank=1,", "rank rank"]
VIEWS = ["", *(f";as={kind};g=meta.k8s.io;v={version}" for version in ("v1", "v1beta1", "v2")
               for kind in ("Table", "PartialObjectMetadata", "PartialObjectMetadataList"))]
DELETE_OPTIONS = [
    {}, {"gracePeriodSeconds": -5}, {"propagationPolicy": "Sideways"}, {"preconditions": {"uid": "none"}},
    {"preconditions": {"resourceVersion": "2"}}, {"orphanDependents": False, "propagationPolicy": "Background"},
]
IMPERSONATIONS = [
    {"Impersonate-User": "jo"}, {"Impersonate-Group": "dev"}, {"Impersonate-Uid": "7"},
    {"Impersonate-User": "jo", "Impersonate-Group": "dev"}, {"Impersonate-User": "system:serviceaccount:a:b"},
]
JSON_OPERATIONS = [{"op": op, "path": path, "from": "/data/a", "value": "1"}
                   for op in ("add", "remove", "replace", "move", "copy", "test")
                   for path in ("/data/a", "/data/b", "/none/b", "/metadata/labels/rank")]
METADATA_PATCHES = [
    {"name": "other"}, {"namespace": "default"}, {"uid": "none"}, {"resourceVersion": "2"}, {"generation": 3},
    {"labels": None}, {"labels": {"rank": None, "b": "c"}}, {"labels": {"b": 1}}, {"managedFields": [{}]},
    {"deletionGracePeriodSeconds": 3}, {"finalizers": ["example.com/a", "example.com/a"]},
]
CONTAINER_PATCHES = [
    {"containers": [{"name": "b", "$patch": "delete"}]}, {"containers": [{"name": "c", "image": "i"}]},
    {"containers": [{"$patch": "replace"}, {"name": "c", "image": "i"}]}, {"containers": [{"image": "i"}]},
    {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}, {"$patch": "merge"},
]


def generate(reference, dice):
    yield from documents(reference)
    for rank in range(3):
        body = {"metadata": {"name": f"p-{rank}", "labels": {"suite": "protocol", "rank": str(rank)}}, "data": {"a": "1"}}
        yield Case(f"create ConfigMap p-{rank}", request("POST", MAPS, body))
    yield from reads()
    yield from writes()
    for number in range(15):
        yield from apply_sequence(f"apply-{number}", dice)


def without_descriptions(schema):
    if not isinstance(schema, dict):
        return schema
    return {key: without_descriptions(value) for key, value in schema.items() if key != "description"}


def documents(reference):
    def resources(body):
        return {entry["name"]: entry for entry in body["resources"]}

    def openapi(body):
        actions = {path: {method: item[method].get("x-kubernetes-action") for method in item.keys() - {"parameters"}}
                   for path, item in body["paths"].items()}
        return {"schemas": without_descriptions(body["components"]["schemas"]), "paths": actions}

    builtin = [group for group in fetch(reference, "/apis")["groups"] if "example" not in group["name"]]
    for root in ["/api/v1"] + [f"/apis/{version['groupVersion']}" for group in builtin for version in group["versions"]]:
        yield Case(f"GET {root}", request("GET", root), resources)
        yield Case(f"GET /openapi/v3{root}", request("GET", "/openapi/v3" + root), openapi)
    for path in ENDPOINTS:
        yield Case(f"GET {path}", request("GET", path, accept="*/*"), lambda body: isinstance(body, dict) and sorted(body))


def reads():
    def names(body):
        return [item["metadata"]["name"] for item in body["items"]]

    def type_meta(body):
        return isinstance(body, dict) and [body["apiVersion"], body["kind"]]

    suite = MAPS + "?labelSelector=suite"
    for query in LIST_QUERIES:
        yield Case(f"list {query}", request("GET", f"{suite}&{query}"), names)
    for selector in SELECTORS:
        yield Case(f"list {selector}", request("GET", f"{suite},{urllib.parse.quote(selector)}"), names)
    for accept in ["text/html", "application/yaml", "text/html,*/*"] + ["application/json" + view for view in VIEWS]:
        for path in (suite, MAPS + "/p-0"):
            yield Case(f"GET {path} as {accept}", request("GET", path, accept=accept), type_meta)
    for headers in IMPERSONATIONS:
        review = request("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", {}, headers=headers)
        yield Case(f"who is {headers}", review, lambda body: body["status"])
        yield Case(f"list as {headers}", request("GET", suite, headers=headers), names)


def writes():
    target = MAPS + "/p-0" + DRY_RUN
    for operation in JSON_OPERATIONS:
        yield Case(f"JSON patch {operation}", request("PATCH", target, [operation], JSON_PATCH))
    for metadata in METADATA_PATCHES:
        for media_type in (MERGE, STRATEGIC):
            yield Case(f"{media_type} {metadata}", request("PATCH", target, {"metadata": metadata}, media_type))
    spec = {"containers": [{"name": name, "image": "i"} for name in "ab"]}
    yield Case("create PodTemplate p", request("POST", TEMPLATES, {"metadata": {"name": "p"}, "template": {"spec": spec}}))
    for spec in CONTAINER_PATCHES:
        patch = request("PATCH", TEMPLATES + "/p" + DRY_RUN, {"template": {"spec": spec}}, STRATEGIC)
        yield Case(f"strategic merge patch {spec}", patch, client_written)
    for options in DELETE_OPTIONS:
        yield Case(f"delete {options}", request("DELETE", MAPS + "/p-0", {**options, "dryRun": ["All"]}))


def apply_sequence(name, dice):
    """Yields the writes of three managers to one object. The first creates it."""
    def container(container_name):
        optional = {
            "args": [dice.choice("ab")], "tty": dice.random() < 0.5, "ports": [{"containerPort": dice.choice([1, 2])}],
            "env": [{"name": dice.choice("AB"), "value": dice.choice(["", "1"])}],
            "resources": {"requests": {"memory": dice.choice(["1Gi", "1024Mi", "2Gi"])}},
        }
        return {"name": container_name, "image": "i", **dict(dice.sample(sorted(optional.items()), dice.randrange(4)))}

    for step in range(5):
        spec = {"containers": [container(container_name) for container_name in dice.sample("abc", dice.randint(1, 2))]}
        body = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": name}, "template": {"spec": spec}}
        query, media_type = dice.choice([("", APPLY), ("&force=true", APPLY), ("", STRATEGIC)]) if step else ("", APPLY)
        path = f"{TEMPLATES}/{name}?fieldManager={dice.choice('xyz')}{query}"
        yield Case(f"{media_type} {path} {spec}", request("PATCH", path, body, media_type), by_manager)


def by_manager(body):
    """Returns an object with its `managedFields` by manager, because their order depends on the clock."""
    entries = {f"{entry['manager']} {entry['operation']}": entry for entry in body["metadata"]["managedFields"]}
    return {**body, "metadata": {**body["metadata"], "managedFields": entries}}
