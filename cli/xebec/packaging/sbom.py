"""Writes the software bill of materials (SBOM) of a binary, in the JSON format of CycloneDX 1.5.

The crates are those that `cargo tree` resolves for this one binary and its architecture. The metadata of the workspace,
which general tools read, also includes crates that only the features of other members enable.
"""

import hashlib
import json
import re
import tomllib
from urllib.parse import quote

from common import REPOSITORY, output, read, write


def crates(binary):
    """Returns the component of each crate and the set of its dependencies, both by NAME@VERSION."""
    locked = tomllib.loads(read(REPOSITORY / "Cargo.lock"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    tree = output("cargo", "tree", "--quiet", "--locked", "--package=xebec", "--edges=normal,no-proc-macro", "--prefix=depth",
                  "--format= {p}|{l}|", f"--target={binary.machine}-unknown-linux-gnu", cwd=REPOSITORY)
    components, dependencies, ancestors = {}, {}, []
    for line in tree.splitlines():
        depth, name, version, licenses = re.match(r"(\d+) (\S+) v([^ |]+).*\|(.*)\|", line).groups()
        reference = f"{name}@{version}"
        component = {"type": "library", "bom-ref": reference, "name": name, "version": version}
        if licenses:
            # Older crates separate alternatives with a slash.
            component["licenses"] = [{"expression": re.sub(r" */ *", " OR ", licenses)}]
        # Our own crates get no package URL, because scanners would take them for published crates of the same names.
        if checksum := checksums[name, version]:
            component["purl"] = f"pkg:cargo/{name}@{quote(version)}"
            component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        components[reference] = component
        dependencies.setdefault(reference, set())
        del ancestors[int(depth):]
        if ancestors:
            dependencies[ancestors[-1]].add(reference)
        ancestors.append(reference)
    return components, dependencies


def write_sbom(binary, path):
    """Describes a binary that was built from the sources in this repository."""
    components, dependencies = crates(binary)
    root = next(iter(components))
    application = components.pop(root) | {
        "type": "application",
        "licenses": [{"expression": "GPL-3.0-or-later"}],
        "hashes": [{"alg": "SHA-256", "content": hashlib.sha256(binary.path.read_bytes()).hexdigest()}],
    }
    if commit := binary.commit():
        application["pedigree"] = {"commits": [{"uid": commit}]}
    for library in re.findall(r"\(NEEDED\).*\[(.+)\]", output("readelf", "--dynamic", binary.path)):
        components[library] = {"type": "library", "bom-ref": library, "name": library,
                               "description": "A shared library, whose version depends on the host"}
        dependencies[root].add(library)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": application},
        "components": [components[reference] for reference in sorted(components)],
        "dependencies": [{"ref": reference, "dependsOn": sorted(used)} for reference, used in sorted(dependencies.items())],
    }
    write(path, json.dumps(document, indent=2) + "\n")


def commit_in(path):
    """Returns the commit that an SBOM names, or None if it names none."""
    application = json.loads(read(path))["metadata"]["component"]
    return application["pedigree"]["commits"][0]["uid"] if "pedigree" in application else None
