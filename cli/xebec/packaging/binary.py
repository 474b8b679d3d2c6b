"""Describes a binary of Xebec, which may be for another architecture than the host's."""

import json
import os
from pathlib import Path

from common import Failure, absolute, output

PACKAGING = Path(__file__).resolve().parent
LICENSE_TEXTS = Path("/usr/share/common-licenses")
# The files that must accompany the binary.
NOTICES = [PACKAGING / "copyright", LICENSE_TEXTS / "Apache-2.0", LICENSE_TEXTS / "GPL-3"]
# Debian's architectures by the value of e_machine (see elf(5)), and the kernel's names for them.
ARCHITECTURES = {62: "amd64", 183: "arm64"}
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}


class Binary:
    """A binary's architecture, version and commit, and the command that runs it on this host."""

    def __init__(self, path):
        self.path = absolute(path)
        with open(self.path, "rb") as file:
            e_machine = int.from_bytes(file.read(20)[18:], "little")
        if e_machine not in ARCHITECTURES:
            raise Failure(f"{self.path} is neither for amd64 nor for arm64")
        self.architecture = ARCHITECTURES[e_machine]
        self.machine = MACHINES[self.architecture]
        self.emulator = [] if self.machine == os.uname().machine else [f"qemu-{self.machine}"]
        self.command = [*self.emulator, self.path]
        self.version = output(*self.command, "--version").split()[1]

    def commit(self):
        """Returns the commit of the binary's sources, with `-dirty` if they had been edited, or None if it is unknown."""
        build = json.loads(output(*self.command, "version", "--client", "-o", "json"))["clientVersion"]
        if not build.get("gitCommit"):
            return None
        return build["gitCommit"] + ("-dirty" if build.get("gitTreeState") == "dirty" else "")
