"""Comparison of two responses: status code, warnings, the fields and types of causes, and the returned object.

The wording of an error is not compared, nor are the values that two correct servers choose differently, nor
the warning with which Xebec marks a kind or a field that it does not enforce.
"""
import re

AGREE = "agree"
REJECTED = "only Xebec rejects"
ACCEPTED = "only Xebec accepts"
OBJECT = "different object or warnings"
ERROR = "different error"

GENERATED_FIELDS = {"resourceVersion", "creationTimestamp", "time", "nodePort", "healthCheckNodePort"}
GENERATED_TEXT = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"  # UIDs
    r"|(?<=kube-api-access-)\w{5}"
    r"|\b10\.(9[6-9]|1\d\d)\.\d+\.\d+"  # cluster IPs
    r"|\b20[2-9]\d-\d\d-\d\dT[\d:]{8}Z"  # the current time
)


def masked(value):
    if isinstance(value, dict):
        return {masked(name): name in GENERATED_FIELDS or masked(child) for name, child in value.items()}
    if isinstance(value, list):
        return [masked(child) for child in value]
    return GENERATED_TEXT.sub("*", value) if isinstance(value, str) else value


def differences(ours, theirs, path=""):
    if isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        ours, theirs = dict(enumerate(ours)), dict(enumerate(theirs))
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            yield from differences(ours.get(key, "(absent)"), theirs.get(key, "(absent)"), f"{path}.{key}")
    elif ours != theirs:
        yield f"{path}: Xebec {ours!r}, upstream {theirs!r}"


def path_of(difference):
    return difference.partition(": Xebec ")[0]


def summary(response, view):
    if response.ok:
        warnings = [text for text in response.warnings if "stored but not enforced" not in text]
        return {"code": response.code, "warnings": warnings, "object": masked(view(response.body))}
    status = response.body if isinstance(response.body, dict) else {}
    causes = status.get("details", {}).get("causes", [])
    return {"code": response.code, "causes": {f"{cause.get('field')} {cause.get('reason')}": True for cause in causes}}


def judge(ours, theirs, view, known):
    """Returns a verdict and the lines that explain it. `view` selects the compared part of an object.

    Differences at the paths in `known` are skipped.
    """
    if ours.ok != theirs.ok:
        status = theirs.body if ours.ok else ours.body
        return ACCEPTED if ours.ok else REJECTED, [status["message"] if isinstance(status, dict) else repr(status)]
    found = [line for line in differences(summary(ours, view), summary(theirs, view)) if path_of(line) not in known]
    return (AGREE if not found else OBJECT if ours.ok else ERROR), found
