"""Checks that a static executable resolves host names among the libraries of a second distribution.

    python3 host_names.py PROGRAM

On Debian, the script downloads the C library and the name modules of another Debian release. On other systems, unpack
PACKAGES into a folder with `dpkg --extract`, and set OTHER_LIBRARIES to that folder. The program runs in a private
network, whose only name server is part of this script. This needs `unshare`, but not root.
"""

from __future__ import annotations

import fcntl
import json
import os
import platform
import secrets
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from hashlib import sha256
from pathlib import Path

PACKAGES = ["libc6", "libcap2", "libgcc-s1", "libnss-mdns", "libnss-myhostname", "libnss-resolve"]

SOURCES = [
    "files dns",
    "files mdns4_minimal [NOTFOUND=return] dns",
    "files myhostname resolve [!UNAVAIL=return] dns",
    "files dns myhostname",
]
"""Common values of `hosts` in /etc/nsswitch.conf."""

UNSHARE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"]

DEADLINE, POLL = 60.0, 0.1
"""The timeout of each step, and the pause before a retry, in seconds."""

SET_INTERFACE_FLAGS, IS_UP = 0x8914, 1
"""The Linux constants SIOCSIFFLAGS and IFF_UP, which Python does not define."""


def download(folder: Path, root: Path) -> None:
    """Unpacks PACKAGES into `root`. apt uses this machine's mirror, and keeps its state in `folder`."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = subprocess.check_output(query, text=True).split() if shutil.which("apt-get") else []
    if not mirrors:
        sys.exit(f"apt has no mirror of Debian: run `apt-get update`, or set OTHER_LIBRARIES as {__file__} describes")
    release = "bookworm" if platform.freedesktop_os_release().get("VERSION_CODENAME") == "trixie" else "trixie"
    (folder / "lists/partial").mkdir(parents=True)
    keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (folder / "sources.list").write_text(f"deb [signed-by={keys}] {mirrors[0]} {release} main\n")
    places = {"State": folder, "Cache": folder, "Etc::SourceList": folder / "sources.list"}
    places |= {"State::Status": Path(os.devnull), "Etc::SourceParts": Path(os.devnull)}
    apt = ["apt-get", "-qq", *(f"--option=Dir::{name}={path}" for name, path in places.items())]
    for step in (["update"], ["download", *PACKAGES]):
        subprocess.run([*apt, *step], cwd=folder, check=True)
    for package in folder.glob("*.deb"):
        subprocess.run(["dpkg", "--extract", package, root], check=True)


def prepare(root: Path) -> None:
    """Adds the system's files to `root`, and starts the private network with its name server."""
    if not any(root.rglob("libnss_myhostname.so*")):
        sys.exit(f"the other distribution's name modules are missing: unpack {', '.join(PACKAGES)}")
    for name in ("lib", "lib64"):
        if not (root / name).exists():
            (root / name).symlink_to(f"usr/{name}")
    for name in ("dev", "etc"):
        (root / name).mkdir(exist_ok=True)
    for device in ("dev/random", "dev/urandom"):
        (root / device).touch()
        subprocess.run(["mount", "--bind", f"/{device}", root / device], check=True)
    (root / "etc/hosts").write_text("127.0.0.1 in-file.test\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    server = socket.socket(type=socket.SOCK_DGRAM)
    fcntl.ioctl(server, SET_INTERFACE_FLAGS, struct.pack("16sh14x", b"lo", IS_UP))
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_names, args=[server], daemon=True).start()


def serve_names(server: socket.socket) -> None:
    """Answers DNS queries. Only `in-dns.test` exists, with the address 127.0.0.1."""
    success, no_such_name, name_in_question, type_a, internet = 0x8180, 0x8183, 0xC00C, 1, 1
    record = struct.pack(">HHHIH4B", name_in_question, type_a, internet, 0, 4, 127, 0, 0, 1)
    while True:
        query, sender = server.recvfrom(512)
        question = query[12:]
        exists = question.startswith(b"\x06in-dns\x04test\x00")
        count = int(exists and question.endswith(struct.pack(">HH", type_a, internet)))
        header = query[:2] + struct.pack(">5H", success if exists else no_such_name, 1, count, 0, 0)
        server.sendto(header + question + record * count, sender)


def check(root: Path, sources: str) -> None:
    """Uses host names for a node's address, for a sink, and in `ctl`."""
    (root / "etc/nsswitch.conf").write_text(f"hosts: {sources}\n")
    (root / "sinks.toml").write_text("billing.open-to-clients = true\n")
    token = secrets.token_hex(16)
    digest = sha256(token.encode()).hexdigest()
    (root / "clients.toml").write_text(f'[[client]]\nname = "check"\nrole = "admin"\nsha256 = "{digest}"\n')
    program = ["unshare", f"--root={root}", "/dist-agent"]

    def ctl(host: str, *arguments: str) -> int:
        command = [*program, "ctl", "--http", f"http://{host}:8101", *arguments]
        variables = {"DIST_AGENT_CTL_TOKEN": token}
        return subprocess.run(command, env=variables, capture_output=True, timeout=DEADLINE).returncode

    def expect(condition: bool, expected: str) -> None:
        if not condition:
            sys.exit(f"with `hosts: {sources}`, expected that {expected}; the node's exit code is {node.poll()}")

    with socket.create_server(("127.0.0.1", 0)) as sink:
        flags = ["--name", "n1", "--memory", "--dev-tls", "/tls", "--listen", "in-dns.test:7101"]
        flags += ["--tokens", "/clients.toml"]  # an open node refuses host names with a dot
        flags += ["--sink", f"billing=http://in-dns.test:{sink.getsockname()[1]}/", "--sink-options", "/sinks.toml"]
        node = subprocess.Popen([*program, "node", *flags], env={"RUST_LOG": "error"})
        timer = json.dumps({"set": {"name": "bill", "after_ms": 1, "sink": "billing"}})
        deadline = time.monotonic() + DEADLINE
        while (code := ctl("in-dns.test", "command", "default", "schedule", "s1", timer)) != 0:
            expect(code > 0 and node.poll() is None and time.monotonic() < deadline, "ctl sets a timer")
            time.sleep(POLL)
        sink.settimeout(DEADLINE)
        sink.accept()[0].close()
        expect(ctl("in-file.test", "nodes") == 0, "ctl finds a name in /etc/hosts")
        expect(ctl("missing.test", "nodes") == 1, "ctl reports a name that does not exist")
        expect(node.poll() is None, "the node still runs")
        node.kill()
        node.wait()
    print(f"names are resolved with `hosts: {sources}`")


def main() -> int:
    """Collects the files, and then runs this script again in new namespaces. All nodes end with those namespaces."""
    if sys.argv[1] == "--inside":
        prepare(root := Path(sys.argv[2]))
        for sources in SOURCES:
            check(root, sources)
        return 0
    with tempfile.TemporaryDirectory(prefix="dist-agent-names-") as temporary:
        root = Path(temporary, "root")
        if given := os.environ.get("OTHER_LIBRARIES"):
            shutil.copytree(given, root, symlinks=True)
        else:
            download(Path(temporary), root)
        shutil.copy(sys.argv[1], root / "dist-agent")
        return subprocess.run([*UNSHARE, sys.executable, __file__, "--inside", root]).returncode


if __name__ == "__main__":
    sys.exit(main())
