#!/usr/bin/env python3
"""Runs the command lines in invocations.txt with kubectl, with xebec, and with xebec where no kubectl is installed.

Two runs agree if standard output, standard error and the exit code are equal, apart from what normalize() replaces.
The cluster in $KUBECONFIG must be disposable, and have one worker.
"""

import argparse
import contextlib
import ctypes
import difflib
import os
import pathlib
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
GUIDE = HERE / "../../../docs/guide/client.md"
INVOCATIONS_MIN = 200
# The share of invocations that must agree.
TARGETS = {"xebec": 0.95, "xebec without kubectl": 0.90}
TIMEOUT_SECONDS = 300
# From linux/prctl.h.
PR_SET_CHILD_SUBREAPER = 36
# The only programs in PATH besides Python, so that the host's kubectl stays out of reach.
TOOLS = "awk base64 cat cmp curl cut diff find grep head mkdir openssl rm sed seq sh sleep sort tail tr wc xargs".split()

# What differs between two runs of kubectl itself.
VOLATILE = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z|\w{3}, \d\d \w{3} \d{4} [\d:]{8}", "TIME"),
    (r'(resourceVersion"?: )"\d+"', r"\1N"),
    (r'(clusterIP"?: "?|- )10\.\d+\.\d+\.\d+', r"\1IP"),
    (r"\S*(LIVE|MERGED)(-\d+)?(/\S+)(\t.*)?", r"\1\3"),
]
AGE = re.compile(r"(?<![\w=-])(\d+m)?\d+s\b|(?<![\w=-])\d\d?m\b(?! \(\d)")


def normalize(text):
    for pattern, replacement in VOLATILE:
        text = re.sub(pattern, replacement, text)
    # An age also changes the width of its column, so spacing is compared only above the first table with ages.
    table = re.search(r"^.*(\bAGE\b|\bAge\b|LAST SEEN|   (\d+m)?\d+[sm]$)", text, re.MULTILINE)
    if table:
        text = text[: table.start()] + re.sub(" +", " ", AGE.sub("AGE", text[table.start() :]))
    return text


def adopt_orphans():
    """Makes this process the parent of the background jobs that outlive their shell, so that it can wait for them."""
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1) != 0:
        sys.exit("failed to become a child subreaper")


def end_process_group(group):
    """Kills a group and waits for it. Until a port-forward has exited, it would get the next line's connections."""
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        os.killpg(group, signal.SIGKILL)
        while True:
            os.waitpid(-group, 0)


class Client:
    """A program under test, with its own home, working directory, kubeconfig and namespace."""

    def __init__(self, root, program, options, has_kubectl):
        self.namespace = f"diff-{secrets.token_hex(3)}"
        self.home = root / self.namespace
        self.program = program
        self.kubectl = options.kubectl
        shutil.copytree(HERE / "files", self.home)
        for manifest in self.home.rglob("*.yaml"):
            manifest.write_text(manifest.read_text().replace("$IMAGE", options.image).replace("$NS", self.namespace))
        shutil.copy(os.environ["KUBECONFIG"], self.home / "kubeconfig")
        tools = self.home / "bin"
        tools.mkdir()
        for tool in TOOLS:
            (tools / tool).symlink_to(shutil.which(tool, path=os.defpath))
        (tools / "python3").symlink_to(sys.executable)
        if has_kubectl:
            (tools / "kubectl").symlink_to(options.kubectl)
        self.environment = {
            "PATH": tools,
            "HOME": self.home,
            "TMPDIR": self.home,
            "KUBECONFIG": self.home / "kubeconfig",
            "NS": self.namespace,
            "IMAGE": options.image,
        }
        self.prepare("kubectl create namespace $NS && kubectl config set-context --current --namespace $NS")

    def run(self, line, program):
        """Returns the exit code, and a transcript of the run."""
        script = f'kubectl() {{ "$PROGRAM" "$@"; }}; set -o pipefail; {line}'
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            shell = subprocess.Popen(
                ["/bin/bash", "-c", script],
                cwd=self.home,
                env={**self.environment, "PROGRAM": program},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
            try:
                code = shell.wait(TIMEOUT_SECONDS)
            finally:
                end_process_group(shell.pid)
            out.seek(0)
            err.seek(0)
            transcript = f"exit code {code}\n{normalize(out.read())}\nstderr:\n{normalize(err.read())}"
        return code, transcript.replace(self.namespace, "NS")

    def prepare(self, line):
        code, transcript = self.run(line, self.kubectl)
        if code != 0:
            sys.exit(f"failed to prepare with: {line}\n{transcript}")


def read_lines(sections):
    """Yields the marker and the command of each line in the given sections, or in all."""
    section = None
    for line in (HERE / "invocations.txt").read_text().splitlines():
        if line.startswith("## "):
            section = line[3:]
        elif line and not line.startswith("#") and (not sections or section in sections):
            yield (line[0], line[2:]) if line[1] == " " else ("", line)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kubectl", required=True, type=os.path.abspath)
    parser.add_argument("--xebec", required=True, type=os.path.abspath)
    parser.add_argument("--image", required=True, help="a BusyBox image")
    parser.add_argument("sections", nargs="*", help="run only these; the cluster must have seen `fixture` once")
    options = parser.parse_args()
    adopt_orphans()

    total, problems = 0, 0
    agreed = dict.fromkeys(TARGETS, 0)
    with tempfile.TemporaryDirectory() as root:
        reference = Client(pathlib.Path(root), options.kubectl, options, has_kubectl=True)
        clients = {name: Client(pathlib.Path(root), options.xebec, options, name == "xebec") for name in TARGETS}
        for marker, line in read_lines(options.sections):
            if marker == "=":
                for client in [reference, *clients.values()]:
                    client.prepare(line)
                continue
            total += 1
            code, expected = reference.run(line, reference.program)
            # A line that is broken would agree too.
            if marker != "~" and (code != 0) != (marker == "!"):
                problems += 1
                print(f"unexpected result of kubectl: {line}\n{expected}", file=sys.stderr)
            for name, client in clients.items():
                _, found = client.run(line, client.program)
                is_listed = marker == "~" and f"| `{line.removeprefix('kubectl ')}` |" in GUIDE.read_text()
                is_refused = marker == ">" and name != "xebec" and "kubectl, which is not installed" in found
                if found == expected:
                    agreed[name] += 1
                elif not is_listed and not is_refused:
                    problems += 1
                    lines = difflib.unified_diff(expected.split("\n"), found.split("\n"), line, name, n=1, lineterm="")
                    print("\n".join(lines), file=sys.stderr)

    for name, count in agreed.items():
        print(f"{name}: {count} of {total} invocations agree with kubectl ({count / max(total, 1):.1%})")
    if problems:
        sys.exit(f"{problems} results are neither kubectl's nor listed in the guide")
    if not options.sections and (total < INVOCATIONS_MIN or any(agreed[it] < total * TARGETS[it] for it in TARGETS)):
        sys.exit(f"expected at least {INVOCATIONS_MIN} invocations, of which these shares agree: {TARGETS}")


if __name__ == "__main__":
    main()
