"""Hosts that lose their unsynced writes in a power cut, and partitions of their network."""

import contextlib
import fcntl
import os
import re
import signal
import struct
from pathlib import Path
from typing import NamedTuple

from common import output, read, run, wait_until, write
from trial import PACKAGE, REGISTRY, WORK, Host

UPSTREAM = Path(os.environ["UPSTREAM"])
TEMPLATE = Host("template", "10.0.0.99")
# The ioctl that stops an ext4 file system at once, and its flag for writing neither data nor the journal.
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


def install_template():
    """Installs the package on the host whose files the machines share. Their images come from the test registry."""
    TEMPLATE.install(PACKAGE)
    TEMPLATE.run("systemctl disable containerd; apt-get clean")
    write(TEMPLATE.root / "etc/xebec/registries.yaml", "mirrors: {'*': {endpoint: ['http://%s']}}\n" % REGISTRY)
    TEMPLATE.run("systemctl poweroff", check=False)
    TEMPLATE.await_power_off()
    write(TEMPLATE.root / "etc/machine-id", "")


class Usage(NamedTuple):
    """The anonymous resident memory and the open files of a process."""

    mebibytes: float
    descriptors: int


class Machine(Host):
    """A host that shares the files of a template, and keeps its own on an ext4 disk."""

    def __init__(self, name, address, template):
        super().__init__(name, address)
        self.template = template
        self.image, self.disk = WORK / f"{name}.image", WORK / f"{name}.disk"
        # systemd-nspawn gives this name to the host's port of the bridge.
        self.port = f"vb-{name}"

    def make_root(self):
        run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_journal_init", self.image, "16G")
        self.mount()
        self.configure()
        # A power cut before the kernel's first writeback would otherwise lose the host's address.
        run("sync", "--file-system", self.disk)

    def mount(self):
        # What a cut loses is the page cache of this file system, so the image itself need not be synced.
        run("mount", "--mkdir", "-o", "loop,nobarrier,noinit_itable", self.image, self.disk)
        for name in ("upper", "work", "xebec"):
            (self.disk / name).mkdir(exist_ok=True)
        layers = f"lowerdir={self.template.root},upperdir={self.disk}/upper,workdir={self.disk}/work"
        run("mount", "--mkdir", "-t", "overlay", "-o", layers, "root", self.root)
        # containerd cannot keep its own overlays on an overlay.
        run("mount", "--mkdir", "--bind", self.disk / "xebec", self.root / "var/lib/xebec")

    def unmount(self):
        """Waits until the kernel has released the file system. Before that, `mount` would get the stopped one again."""
        run("umount", "--recursive", self.root, self.disk)
        wait_until(lambda: not output("losetup", "--associated", self.image), 60, f"{self.image} is still in use")

    def xebec_processes(self):
        """Returns the usage of each process of Xebec's services, by its PID outside the machine."""
        processes = {}
        for process in Path("/proc").glob("[0-9]*"):
            # Any process may end meanwhile.
            with contextlib.suppress(OSError):
                cgroups = read(process / "cgroup")
                is_service = self.cgroups[0].name in cgroups and not re.search(r"/run-\w+\.scope", cgroups)
                if is_service and (process / "exe").readlink().name == "xebec":
                    kibibytes = sum(map(int, re.findall(r"RssAnon:\s+(\d+)", read(process / "status"))))
                    processes[int(process.name)] = Usage(kibibytes / 1024, len(os.listdir(process / "fd")))
        return processes

    def data_mebibytes(self):
        """Returns the size of /var/lib/xebec. It is no error if a file disappears during the count."""
        return int(output("du", "-sk", self.disk / "xebec", check=False).split()[0]) / 1024

    def stop_disk(self):
        descriptor = os.open(self.disk, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)

    def destroy(self):
        super().destroy()
        self.image.unlink(missing_ok=True)


def cut_power(machines):
    """Stops the machines at once, and discards what they have not synced."""
    inits = [machine.init_pid() for machine in machines]
    # The links go first, so that nobody sees the processes fail. The disks go before the processes, because the end of
    # a container syncs its file system.
    run("ip", "-batch", "-", input="".join(f"link set {machine.port} down\n" for machine in machines))
    for machine in machines:
        machine.stop_disk()
    for init in inits:
        os.kill(init, signal.SIGKILL)
    for machine in machines:
        machine.await_power_off()
    for machine in machines:
        machine.unmount()
        machine.mount()


@contextlib.contextmanager
def partition(side, other_side):
    """Drops all frames between two groups of machines. The trial's own clients still reach both."""
    ports, other_ports = (", ".join(machine.port for machine in group) for group in (side, other_side))
    run("nft", "-f", "-", input=f"""
        table bridge partition {{
            chain forward {{
                type filter hook forward priority 0
                iifname {{ {ports} }} oifname {{ {other_ports} }} drop
                iifname {{ {other_ports} }} oifname {{ {ports} }} drop
            }}
        }}\n""")
    try:
        yield
    finally:
        run("nft", "delete", "table", "bridge", "partition")
