"""Builds OCI images from directories, for the test registry and for the release."""

import hashlib
import json
import re
import stat
from pathlib import Path

from common import SCRIPTS, install, log, output, run, temporary_directory

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"


def add_busybox(layer):
    """Adds /bin/busybox and a link for each of its applets to a layer."""
    install("/bin/busybox", f"{layer}/bin/busybox")
    for applet in output("/bin/busybox", "--list").split():
        if applet != "busybox":
            Path(layer, "bin", applet).symlink_to("busybox")


def add_writable_directories(layer, *names):
    """Adds directories in which every user may create files."""
    for name in names:
        Path(layer, name).mkdir(parents=True)
        Path(layer, name).chmod(0o1777)


def add_libraries(layer, program, emulator=(), env=None):
    """Adds the shared libraries that `program` loads from an absolute path.

    This asks the loader, as ldd does, but without the host's cache. An image has no cache, so its loader would not
    find a library outside the default directories, such as the libgcc of a separately installed GCC.
    """
    headers = output("readelf", "--program-headers", program, env={"LC_ALL": "C"})
    loader = re.search(r"interpreter: (.*)]", headers)[1]
    listing = output(*emulator, loader, "--inhibit-cache", "--list", program, env=env)
    for library in set(re.findall(r"\s(/\S+)", listing)):
        install(library, f"{layer}{library}", stat.S_IMODE(Path(library).stat().st_mode))


def encode(value):
    """Returns a value as compact JSON."""
    return json.dumps(value, separators=(",", ":")).encode()


def describe(media_type, content):
    """Returns the descriptor of a blob."""
    return {"mediaType": media_type, "digest": f"sha256:{hashlib.sha256(content).hexdigest()}", "size": len(content)}


def build_image(architecture, config, directories, store):
    """Returns the manifest of an image with one layer per directory. Calls `store(digest, content)` for each blob."""

    def add_blob(kind, content):
        descriptor = describe(f"application/vnd.oci.image.{kind}", content)
        store(descriptor["digest"], content)
        return descriptor

    layers = []
    with temporary_directory() as work:
        for directory in directories:
            run("tar", "-C", directory, "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner",
                "-cf", work / "layer.tar", ".")
            layers.append(add_blob("layer.v1.tar", (work / "layer.tar").read_bytes()))
    rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
    image = {"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}
    descriptor = add_blob("config.v1+json", encode(image))
    return encode({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": descriptor, "layers": layers})


def push(registry_dir, address, image, config, layers):
    """Pushes an image to a registry that the script `registry` has started."""
    log(f"pushing {image}")
    run(SCRIPTS / "registry", "push", registry_dir, address, image, encode(config).decode(), *layers)
