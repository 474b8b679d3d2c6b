"""Installs the Debian packages needed to build, run or test Xebec. On other distributions it names what is missing."""

import os
import shutil
import sys
import time
from pathlib import Path
from subprocess import DEVNULL

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/e2e/scripts"))
from common import REPOSITORY, Failure, argument_parser, output, replace_process, run, run_main, succeeds

BUILD = ["gcc", "libc6-dev", "make", "pkg-config", "protobuf-compiler", "libprotobuf-dev", "libmnl-dev", "libnftnl-dev"]
# The last two are for drills, which build an image from BusyBox and cut the network with `nft`.
RUN = BUILD + ["containerd", "runc", "containernetworking-plugins", "busybox-static", "nftables"]
# The scenarios run Debian's ufw and firewalld, which need Debian's own Python. Our scripts do not use it.
TEST = RUN + ["age", "docker-registry", "curl", "ca-certificates", "iproute2", "iptables", "procps", "e2fsprogs",
              "strace", "openssl", "python3"]
GUEST = ["qemu-system-x86", "kmod", "cpio"]
PACKAGING = ["help2man", "dpkg-dev", "rpm"]
PURPOSES = {
    "build": BUILD,
    "run": RUN,
    "test": TEST,
    "acceptance": TEST + PACKAGING + GUEST + ["chromium", "chromium-driver", "mmdebstrap", "systemd-container",
                                              "git", "postgresql-client", "gnuplot-nox"],
    "conformance": TEST + ["nginx-light", "bind9-dnsutils", "netcat-openbsd"],
    "cgroup-v2": TEST + GUEST,
    "package": BUILD + PACKAGING,
    "fuzz": BUILD + ["g++"],
    "api-diff": BUILD + ["openssl"],
}
CROSS_COMPILERS = {"amd64": "gcc-x86-64-linux-gnu", "arm64": "gcc-aarch64-linux-gnu"}
SUDO = [] if os.geteuid() == 0 else ["sudo"]
SERVICE_POLICY = "/usr/sbin/policy-rc.d"
ATTEMPTS = 5


def cross_packages(architecture):
    libraries = [f"{library}:{architecture}" for library in ("libmnl-dev", "libnftnl-dev", "libgcc-s1")]
    return BUILD + [CROSS_COMPILERS[architecture], f"libc6-dev-{architecture}-cross", "qemu-user"] + libraries


def is_installed(package):
    # Docker's packages also provide these two, and installing Debian's would remove Docker.
    if package in ("containerd", "runc") and shutil.which(package):
        return True
    states = output("dpkg-query", "-W", r"-f=${Status}\n", package, check=False, stderr=DEVNULL)
    return "install ok installed" in states.splitlines()


def apt_get(*arguments):
    return succeeds(*SUDO, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300",
                    *arguments, stdout=DEVNULL)


def install(packages):
    """Tries several times, because mirrors fail transiently and unattended upgrades can hold apt's lock."""
    for attempt in range(ATTEMPTS):
        if attempt > 0:
            time.sleep(10)
            # This repairs a partial installation.
            apt_get("install", "-y", "-f")
        # If the update fails, the cached package lists may still be usable.
        apt_get("update")
        if apt_get("install", "-y", "--no-install-recommends", *packages):
            return
    raise Failure(f"apt-get failed to install {' '.join(packages)}")


def install_without_starting_services(packages):
    """Each worker runs its own containerd, so Debian must not start one. A policy that the host has is respected."""
    if os.path.exists(SERVICE_POLICY):
        install(packages)
        return
    try:
        run(*SUDO, "tee", SERVICE_POLICY, input="#!/bin/sh\nexit 101\n", stdout=DEVNULL)
        run(*SUDO, "chmod", "755", SERVICE_POLICY)
        install(packages)
    finally:
        run(*SUDO, "rm", "-f", SERVICE_POLICY)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("purpose", choices=[*PURPOSES, "cross"])
    parser.add_argument("architecture", nargs="?", choices=CROSS_COMPILERS, help="the target of `cross`")
    args = parser.parse_args()
    is_cross = args.purpose == "cross"
    if is_cross != bool(args.architecture):
        parser.error("`cross` needs an architecture, and the other purposes take none")
    wanted = cross_packages(args.architecture) if is_cross else PURPOSES[args.purpose]
    if not shutil.which("cargo"):
        sys.exit("xebec: cargo not found: install it with rustup (https://rustup.rs) and try again")
    if not shutil.which("apt-get"):
        # The script's first line needs `env -S`, which Alpine's BusyBox lacks.
        replace_process(sys.executable, "-B", REPOSITORY / ".ci/other-packages", "/etc/os-release", *wanted)

    missing = [package for package in wanted if not is_installed(package)]
    if not missing:
        return
    print("xebec: installing Debian packages:", *missing)
    if SUDO:
        print("xebec: running apt-get through sudo")
    if is_cross:
        run(*SUDO, "dpkg", "--add-architecture", args.architecture)
    install_without_starting_services(missing)


if __name__ == "__main__":
    run_main(main)
