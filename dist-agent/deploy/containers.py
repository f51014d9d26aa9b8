"""Starts the nodes of compose.yaml or of the Kubernetes manifest as processes, and checks that they form a cluster.

    unshare --map-root-user --net --mount --pid --fork --kill-child python containers.py FILE PROGRAM FOLDER [--image]

`unshare` gives this script a private network and a private /etc/hosts, and kills the nodes when the script exits. Each
node gets only the environment variables that its container would have. Two things differ from real containers. Each
volume is a folder in FOLDER. And each node serves HTTP on its own IP address instead of 0.0.0.0, because all nodes
share one network. With `--image`, each node runs in the files of its image, with its volumes mounted: see image.py.

This script then runs the backup job of Compose, or those of Kubernetes and systemd. A folder replaces the bucket.
For Compose, it also replaces the list of clients, and checks that all nodes refuse the removed token.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
import shlex
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import yaml

import image

READY_DEADLINE = 60.0
"""The timeout in seconds for the nodes to pass their probes, and for each command, such as `ctl wait-safe`."""

POLL = 0.1
"""The pause in seconds before a failed probe is retried."""

SET_INTERFACE_FLAGS, IS_UP = 0x8914, 1
"""The Linux constants SIOCSIFFLAGS and IFF_UP, which Python does not define."""

TOKEN, REMOVED_TOKEN = secrets.token_hex(16), secrets.token_hex(16)

CLIENTS = "clients/clients.toml"
"""The path at which README.md creates the list of clients."""

IS_IN_IMAGE = "--image" in sys.argv


@dataclass
class Node:
    """The configuration of one node's container."""

    name: str
    address: str
    arguments: list[str]
    """The arguments of the entry point. If the list is empty, the image's default command is used."""
    settings: dict[str, str]
    volumes: dict[str, Path]
    """The local folder of each volume, keyed by its mount path in the container."""
    probes: list[str]

    def start(self, program: str, folder: Path) -> subprocess.Popen[bytes]:
        """Starts the node's process, which writes its output to a file in `folder`."""
        if IS_IN_IMAGE:
            command = image.command(program, folder / f"root of {self.name}", self.volumes, self.arguments)
            settings = {name: value.replace("0.0.0.0", self.address) for name, value in self.settings.items()}
        else:
            command = [program, *(self.arguments or image.default_command())]
            settings = {name: self.adapt(value) for name, value in self.settings.items()}
        with (folder / f"{self.name}.log").open("wb") as log:
            return subprocess.Popen(command, env=settings, cwd="/", stdout=log, stderr=log)

    def adapt(self, value: str) -> str:
        """Adapts a setting's value for use outside a container: replaces 0.0.0.0 and the mount paths of volumes."""
        if not value.startswith("/"):
            return value.replace("0.0.0.0", self.address)
        for path, volume in self.volumes.items():
            if value == path or value.startswith(f"{path}/"):
                return f"{volume}{value.removeprefix(path)}"
        sys.exit(f"{self.name}: {value} is outside all volumes, so it would be lost with the container")


@dataclass
class Cluster:
    """The nodes of a cluster, and the addresses at which they can be reached."""

    nodes: list[Node]
    hosts: list[tuple[str, str]]
    """The entries for /etc/hosts, each an IP address and a host name."""
    client: list[str]
    """The flags with which `dist-agent ctl` connects to the cluster."""
    jobs: list[Node]
    """The containers that make backups."""


def address_of(number: int) -> str:
    """Returns the loopback address of the node with this index."""
    return f"127.0.0.{11 + number}"


def compose(file: str, _: str, folder: Path) -> Cluster:
    """Returns the cluster that `docker compose up` would start from `file`."""
    services = yaml.safe_load(Path(file).read_text())["services"]
    nodes = []
    for number, (name, service) in enumerate(services.items()):
        volumes = {}
        for volume in service["volumes"]:
            if isinstance(volume, str):
                source, target = volume.split(":")
                volumes[target] = folder / source
            else:
                volumes[volume["target"]] = bind(folder / volume["source"], folder / f"mount-of-{name}-{len(volumes)}")
        address = address_of(number)
        probes = [f"http://{address}:8101/readyz"]
        nodes.append(Node(name, address, service.get("command", []), service["environment"], volumes, probes))
    *nodes, job = nodes
    hosts = [(node.address, node.name) for node in nodes]
    return Cluster(nodes, hosts, ["--http", f"http://{nodes[0].name}:8101"], [job])


def bind(source: Path, target: Path) -> Path:
    """Mounts a file or folder at `target`, as a container engine does. Returns `target`."""
    if source.is_dir():
        target.mkdir()
    else:
        target.touch()
    run("mount", "--bind", str(source), str(target))
    return target


def kubernetes(file: str, program: str, folder: Path) -> Cluster:
    """Returns the cluster that the StatefulSet in `file` would start. Creates the secrets that README.md describes."""
    [found] = [one for one in yaml.safe_load_all(Path(file).read_text()) if one["kind"] == "StatefulSet"]
    name, spec, pod = found["metadata"]["name"], found["spec"], found["spec"]["template"]["spec"]
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    given = {volume["name"]: volume["secret"] for volume in pod["volumes"]}
    nodes = []
    for number in range(spec["replicas"]):
        address, own = address_of(number), f"{name}-{number}"
        volumes = {
            mount["mountPath"]: folder / given.get(mount["name"], {"secretName": f"data-of-{own}"})["secretName"]
            for mount in container["volumeMounts"]
        }
        settings = environment(container["env"], {"metadata.name": own, "status.podIP": address})
        gets = [container[probe]["httpGet"] for probe in ("livenessProbe", "readinessProbe")]
        probes = [f"{get['scheme'].lower()}://{address}:{ports[get['port']]}{get['path']}" for get in gets]
        nodes.append(Node(own, address, container["args"], settings, volumes, probes))
    ca, tls = folder / "ca", folder / "dist-agent-tls"
    run(program, "tls", "init-ca", str(ca))
    for node in nodes:
        run(program, "tls", "issue", str(ca), "--node", "--name", node.name, "--host", name)
    tls.mkdir()
    (folder / "dist-agent-clients").mkdir()
    shutil.copy(folder / CLIENTS, folder / "dist-agent-clients")
    for path in [ca / "ca.pem", *ca.glob("dist-agent-*")]:
        shutil.copy(path, tls)
    for secret in given.values():
        for path in (folder / secret["secretName"]).iterdir():
            path.chmod(secret["defaultMode"])
    hosts = [(node.address, service) for node in nodes for service in (spec["serviceName"], name)]
    return Cluster(nodes, hosts, ["--http", f"https://{name}:8101", "--ca", str(ca / "ca.pem")], backup_jobs(folder))


def environment(entries: list[dict[str, Any]], fields: dict[str, str]) -> dict[str, str]:
    """Resolves a container's `env` entries. An entry may refer to an earlier entry as `$(NAME)`."""
    settings = dict[str, str]()
    for entry in entries:
        value = entry["value"] if "value" in entry else fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        settings[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda named: settings[named[1]], value)
    return settings


def run(*command: str) -> None:
    """Runs a command, and raises an exception if it fails or times out."""
    subprocess.run(command, check=True, timeout=READY_DEADLINE, env=os.environ | {"DIST_AGENT_CTL_TOKEN": TOKEN})


def is_answered(url: str) -> bool:
    """Returns whether `url` answers with status 200. Like a kubelet's probe, this accepts any certificate."""
    any_certificate = ssl.create_default_context()
    any_certificate.check_hostname, any_certificate.verify_mode = False, ssl.CERT_NONE
    try:
        with build_opener(ProxyHandler({}), HTTPSHandler(context=any_certificate)).open(url, timeout=5) as answer:
            return bool(answer.status == 200)
    except (OSError, HTTPException):
        return False


def wait_for(cluster: Cluster, processes: list[subprocess.Popen[bytes]], folder: Path) -> None:
    """Waits until all probes succeed."""
    deadline = time.monotonic() + READY_DEADLINE
    for node, process in zip(cluster.nodes, processes, strict=True):
        for probe in node.probes:
            while not is_answered(probe):
                if process.poll() is not None or time.monotonic() > deadline:
                    log = (folder / f"{node.name}.log").read_text()[-2000:]
                    sys.exit(f"{probe} did not answer with 200; the log of {node.name} ends with\n{log}")
                time.sleep(POLL)


def backup_jobs(folder: Path) -> list[Node]:
    """Returns the container of the backups' Deployment, and a copy with the arguments of the systemd unit."""
    pod = yaml.safe_load(Path("backup/deployment.yaml").read_text())["spec"]["template"]["spec"]
    [container] = pod["containers"]
    sources = {one["name"]: one["secret"]["secretName"] if "secret" in one else one["name"] for one in pod["volumes"]}
    volumes = {mount["mountPath"]: folder / sources[mount["name"]] for mount in container["volumeMounts"]}
    job = Node("deployment", "", container["args"], environment(container["env"], {}), volumes, [])
    unit = Path("backup/dist-agent-backup.service").read_text()
    [arguments] = re.findall(r"\nExecStart=/usr/local/bin/dist-agent (.+)", unit)
    return [job, replace(job, name="unit", arguments=shlex.split(arguments))]


def check_backups(job: Node, ctl: list[str], folder: Path) -> None:
    """Runs a job until the cluster knows its schedule and its first point. Checks that the point can be restored."""
    repository, target = folder / f"repository-of-{job.name}", f"/backups/{job.name}"
    # These two settings come from backup.env.
    settings = job.settings | {"DIST_AGENT_CTL_TOKEN": TOKEN, "DIST_AGENT_BACKUP_REPOSITORY": target}
    job = replace(job, settings=settings, volumes=job.volumes | {"/backups": repository})
    for volume in job.volumes.values():
        volume.mkdir(exist_ok=True)

    def is_recorded() -> bool:
        command, variables = [*ctl, "--output", "json", "status"], {"DIST_AGENT_CTL_TOKEN": TOKEN}
        backups = json.loads(subprocess.check_output(command, timeout=READY_DEADLINE, env=variables))["backups"]
        return bool(backups) and any(one["target"].endswith(job.name) and one["last"] for one in backups["schedules"])

    process, deadline = job.start(ctl[0], folder), time.monotonic() + READY_DEADLINE
    while not is_recorded():
        if process.poll() is not None or time.monotonic() > deadline:
            log = (folder / f"{job.name}.log").read_text()[-2000:]
            sys.exit(f"the job {job.name} has reported no backup; its log ends with\n{log}")
        time.sleep(POLL)
    run(*ctl, "restore", "--check", str(repository / job.name))


def write_clients(folder: Path, tokens: dict[str, str]) -> None:
    """Lists an admin for each name and token. Like `sed -i` and many editors, this replaces the file with a new one."""
    entry = '[[client]]\nname = "{}"\nrole = "admin"\nsha256 = "{}"\n'
    new = folder / f"{CLIENTS}.new"
    new.parent.mkdir(exist_ok=True)
    new.write_text("".join(entry.format(name, sha256(token.encode()).hexdigest()) for name, token in tokens.items()))
    new.replace(folder / CLIENTS)


def check_removal(nodes: list[Node], folder: Path) -> None:
    """Removes a token from the list of clients, and checks that each node then refuses only that token."""

    def status(node: Node, token: str) -> int:
        request = Request(f"http://{node.address}:8101/v1/nodes", headers={"Authorization": f"Bearer {token}"})
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=READY_DEADLINE) as answer:
                return int(answer.status)
        except HTTPError as error:
            return error.code

    if any(status(node, REMOVED_TOKEN) != 200 for node in nodes):
        sys.exit("a node refuses a token that is on the list of clients")
    write_clients(folder, {"admin": TOKEN})
    deadline = time.monotonic() + READY_DEADLINE
    for node in nodes:
        while (status(node, REMOVED_TOKEN), status(node, TOKEN)) != (401, 200):
            if time.monotonic() > deadline:
                sys.exit(f"{node.name} has not reloaded the list of clients; mount its folder, and not the file")
            time.sleep(POLL)


def main() -> None:
    """Starts the cluster, and sends it a command. Exits with an error message if a step fails."""
    file, program, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
    folder.mkdir()
    write_clients(folder, {"admin": TOKEN, "removed": REMOVED_TOKEN})
    read: Callable[[str, str, Path], Cluster] = compose if file.startswith("compose") else kubernetes
    cluster = read(file, program, folder)
    hosts = folder / "hosts"
    hosts.write_text("".join(f"{address} {name}\n" for address, name in cluster.hosts))
    run("mount", "--bind", str(hosts), "/etc/hosts")
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SET_INTERFACE_FLAGS, struct.pack("16sh14x", b"lo", IS_UP))
    for volume in {volume for node in cluster.nodes for volume in node.volumes.values()}:
        if not volume.exists():
            volume.mkdir()
    processes = [node.start(program, folder) for node in cluster.nodes]
    wait_for(cluster, processes, folder)
    ctl = [program, "ctl", *cluster.client]
    for command in (["command", "default", "counter", "c1", '{"add": 1}'], ["wait-safe"]):
        run(*ctl, *command)
    for job in cluster.jobs:
        check_backups(job, ctl, folder)
    if read is compose:
        check_removal(cluster.nodes, folder)
    if IS_IN_IMAGE and (code := image.stop(processes[-1], READY_DEADLINE)) != 0:
        sys.exit(f"{cluster.nodes[-1].name} exited with {code} after SIGTERM, and should exit with 0")


if __name__ == "__main__":
    main()
