"""A controller that needs no build: it keeps a Secret for each ConfigMap with the label mirror=yes.

The argument `gone` makes it rely on seeing every event, and `lag` makes it delete by name alone.
"""

import base64
import http.client
import json
import os
import ssl
import sys
import time

BUG = sys.argv[1:]
with open(os.environ["KUBECONFIG"]) as file:
    CONFIG = json.load(file)
CLUSTER = CONFIG["clusters"][0]["cluster"]
TLS = ssl.create_default_context(cadata=base64.b64decode(CLUSTER["certificate-authority-data"]).decode())
TLS.verify_flags |= ssl.VERIFY_X509_STRICT


def call(method, path, body=None, token=CONFIG["users"][0]["user"]["token"]):
    connection = http.client.HTTPSConnection(CLUSTER["server"].removeprefix("https://"), context=TLS)
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection.request(method, f"/api/v1/namespaces/default/{path}", body and json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 429:
        raise OSError(f"{method} {path}: {response.status}")
    return response


def create(name, uids):
    call("POST", "secrets", {"metadata": {"name": name}})
    uids[name] = json.load(call("GET", f"secrets/{name}"))["metadata"]["uid"]


def delete(name, uids):
    uid = uids.pop(name)
    call("DELETE", f"secrets/{name}", None if BUG == ["lag"] else {"preconditions": {"uid": uid}})


def list_and_watch():
    secrets = json.load(call("GET", "secrets?resourceVersion=0"))["items"]
    uids = {secret["metadata"]["name"]: secret["metadata"]["uid"] for secret in secrets}
    selected = "configmaps?labelSelector=mirror%3Dyes"
    latest = json.load(call("GET", f"{selected}&resourceVersion=0"))
    wanted = {item["metadata"]["name"] for item in latest["items"]}
    for name in wanted:
        create(name, uids)
    if BUG != ["gone"]:
        for name in set(uids) - wanted:
            delete(name, uids)
    while True:
        for line in call("GET", f"{selected}&watch=True&resourceVersion={latest['metadata']['resourceVersion']}"):
            event = json.loads(line)
            if event["type"] == "ERROR":
                return
            latest = event["object"]
            (delete if event["type"] == "DELETED" else create)(latest["metadata"]["name"], uids)


assert call("GET", "secrets", token="wrong").status == 401, "the proxy accepts any token"
while True:
    try:
        list_and_watch()
    except (OSError, http.client.HTTPException) as error:
        print(error, flush=True)
        time.sleep(0.1)
