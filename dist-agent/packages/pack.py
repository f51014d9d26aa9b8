"""Packs a node program and both clients into FOLDER/pip and FOLDER/npm. `cargo xtask dist` runs this script.

    python3 dist-agent/packages/pack.py PROGRAM FOLDER

The folder `licenses` and the bill of materials lie beside PROGRAM, as in the release archive. Without them, the
packages with the program are marked private, so that you can try them but not publish them.
"""

# ruff: noqa: S603, T201

from __future__ import annotations

import base64
import gzip
import hashlib
import io
import json
import shutil
import stat
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
import zipfile
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PROJECT = tomllib.loads((ROOT / "Cargo.toml").read_text("utf-8"))["workspace"]["package"]
VERSION: str = PROJECT["version"]

NAME = "dist-agent-node"
PIP_STEM = f"dist_agent_node-{VERSION}"
SUMMARY = "The program of a dist-agent cluster: replicated budgets, topics, timers and keys"
PROGRAM = "dist-agent"
LAUNCHER = "launcher.cjs"
BILL_OF_MATERIALS = "dist-agent.cdx.json"

MODIFICATION_TIME = 946_684_800
"""The time of all packed files, 2000-01-01, so that the same program gives the same packages."""

ELF_MAGIC = b"\x7fELF\x02\x01"
"""The start of an ELF file with 64 bits, in little-endian order."""
ELF_CPUS = {62: ("x64", "x86_64"), 183: ("arm64", "aarch64")}
"""The names that npm and pip have for each `e_machine`."""
PT_INTERP = 3
MACH_O_MAGIC = b"\xcf\xfa\xed\xfe"
MACH_O_CPUS = {0x0100_0007: ("x64", "x86_64"), 0x0100_000C: ("arm64", "arm64")}
MACH_O_VERSION_OFFSETS = {0x24: 8, 0x32: 12}
"""The offset of the oldest supported macOS in the load commands LC_VERSION_MIN_MACOSX and LC_BUILD_VERSION."""

Files = dict[str, bytes]


@dataclass(frozen=True)
class Platform:
    """The machines on which a program runs: `os` and `cpu` for npm, and `tags` for pip."""

    os: str
    cpu: str
    tags: list[str]


@dataclass(frozen=True)
class Contents:
    """The files that both packages with the program contain."""

    program: bytes
    platform: Platform
    library_licenses: Files
    bill_of_materials: Files

    @property
    def is_private(self) -> bool:
        """Whether the packages must not be published, because the licences of the libraries are missing."""
        return not self.library_licenses

    @property
    def compression(self) -> int:
        """The level of compression. Private packages use the fastest one, because debug programs are large."""
        return 1 if self.is_private else 9


def platform_of(program: bytes) -> Platform:
    """Reads the platform from the program's headers."""

    def number(layout: str, offset: int) -> int:
        return int(struct.unpack_from(f"<{layout}", program, offset)[0])

    if sys.platform == "linux" and program.startswith(ELF_MAGIC) and number("H", 18) in ELF_CPUS:
        cpu, machine = ELF_CPUS[number("H", 18)]
        first_segment, segment_size, segments = number("Q", 32), number("H", 54), number("H", 56)
        is_dynamic = any(number("I", first_segment + index * segment_size) == PT_INTERP for index in range(segments))
        # Only a static program runs with any C library. The tag `linux` promises nothing, and PyPI refuses it.
        systems = ["linux"] if is_dynamic else ["manylinux_2_17", "musllinux_1_1"]
        return Platform("linux", cpu, [f"{system}_{machine}" for system in systems])
    if program.startswith(MACH_O_MAGIC) and number("I", 4) in MACH_O_CPUS:
        cpu, machine = MACH_O_CPUS[number("I", 4)]
        command = 32
        while number("I", command) not in MACH_O_VERSION_OFFSETS:
            command += number("I", command + 4)
        major, minor = divmod(number("I", command + MACH_O_VERSION_OFFSETS[number("I", command)]) >> 8, 256)
        # From macOS 11 on, pip knows only major versions.
        oldest = f"{major + 1}_0" if major > 10 and minor > 0 else f"{major}_{minor}"
        return Platform("darwin", cpu, [f"macosx_{oldest}_{machine}"])
    sys.exit("error: cannot pack this program for pip and npm: build it on Linux or macOS, for x86-64 or ARM64")


def read(folder: Path, pattern: str) -> Files:
    """Returns the matching files of a folder, by name."""
    return {path.name: path.read_bytes() for path in sorted(folder.glob(pattern))}


def within(folder: str, files: Files) -> Files:
    """Moves files into a folder."""
    return {f"{folder}/{name}": content for name, content in files.items()}


def mode_of(name: str) -> int:
    """Returns the permissions of a packed file."""
    return 0o755 if Path(name).name in (PROGRAM, LAUNCHER) else 0o644


def write_tar(path: Path, files: Files, compression: int = 9) -> None:
    """Writes a compressed tar archive."""
    with gzip.GzipFile(path, "wb", compression, mtime=0) as file, tarfile.open(fileobj=file, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode, entry.mtime = len(content), mode_of(name), MODIFICATION_TIME
            archive.addfile(entry, io.BytesIO(content))


def pip_metadata(licenses: Files, *more_fields: str) -> bytes:
    """Returns the description of a package for pip."""
    fields = [
        "Metadata-Version: 2.4",
        f"Name: {NAME}",
        f"Version: {VERSION}",
        f"Summary: {SUMMARY}",
        f"Project-URL: Repository, {PROJECT['repository']}",
        f"License-Expression: {PROJECT['license']}",
        *(f"License-File: {name}" for name in licenses),
        *more_fields,
        "Description-Content-Type: text/markdown",
    ]
    return "\n".join(fields).encode() + b"\n\n" + (HERE / "README.md").read_bytes()


def write_wheel(folder: Path, contents: Contents) -> None:
    """Writes the wheel. pip installs the program itself as a script, so no Python runs when it starts."""
    info, tags = f"{PIP_STEM}.dist-info", contents.platform.tags
    licenses = read(ROOT, "LICENSE-*") | contents.library_licenses
    private = ["Classifier: Private :: Do Not Upload"] if contents.is_private else []
    wheel = "Wheel-Version: 1.0\nGenerator: dist-agent\nRoot-Is-Purelib: false\n"
    files = {
        f"{PIP_STEM}.data/scripts/{PROGRAM}": contents.program,
        **within(f"{info}/licenses", licenses),
        **within(f"{info}/sboms", contents.bill_of_materials),
        f"{info}/METADATA": pip_metadata(licenses, *private),
        f"{info}/WHEEL": (wheel + "".join(f"Tag: py3-none-{tag}\n" for tag in tags)).encode(),
    }
    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    with zipfile.ZipFile(folder / f"{PIP_STEM}-py3-none-{'.'.join(tags)}.whl", "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, time.gmtime(MODIFICATION_TIME)[:6])
            entry.external_attr = (stat.S_IFREG | mode_of(name)) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED, contents.compression)


def write_source_package(folder: Path) -> None:
    """Writes the package that pip takes on other platforms. Otherwise pip would report that no version exists."""
    tags = sorted(tag for wheel in folder.glob(f"{PIP_STEM}-*.whl") for tag in wheel.stem.split("-")[-1].split("."))
    licenses = read(ROOT, "LICENSE-*")
    files = {
        "PKG-INFO": pip_metadata(licenses, "Dynamic: License-File"),
        "pyproject.toml": b'[build-system]\nrequires = []\nbuild-backend = "unsupported"\nbackend-path = ["."]\n',
        "platforms.txt": ", ".join(tags).encode(),
    }
    write_tar(folder / f"{PIP_STEM}.tar.gz", within(PIP_STEM, files | licenses | read(HERE / "pip", "*.py")))


def write_npm_package(folder: Path, contents: Contents, name: str, fields: dict[str, object], files: Files) -> None:
    """Writes a package for npm, with these additional fields and files."""
    manifest = {
        "name": name,
        "version": VERSION,
        "description": SUMMARY,
        "license": PROJECT["license"],
        "homepage": PROJECT["repository"],
        "repository": {"type": "git", "url": f"git+{PROJECT['repository']}.git"},
        "private": contents.is_private,
        **fields,
    }
    common = {"package.json": json.dumps(manifest, indent=2).encode()} | read(HERE, "*.md") | read(ROOT, "LICENSE-*")
    write_tar(folder / f"{name}-{VERSION}.tgz", within("package", common | files), contents.compression)


def write_platform_package(folder: Path, contents: Contents) -> None:
    """Writes the npm package with the program. `preferUnplugged` makes Yarn unpack it."""
    platform = contents.platform
    fields = {"os": [platform.os], "cpu": [platform.cpu], "preferUnplugged": True}
    files = {PROGRAM: contents.program} | within("licenses", contents.library_licenses) | contents.bill_of_materials
    write_npm_package(folder, contents, f"{NAME}-{platform.os}-{platform.cpu}", fields, files)


def write_launcher(folder: Path, contents: Contents) -> None:
    """Writes the npm package that users install. It depends only on the platforms in `folder`, because a stranger
    could register the name of a package that we do not publish."""
    ending = f"-{VERSION}.tgz"
    platforms = sorted(path.name.removesuffix(ending) for path in folder.glob(f"{NAME}-*{ending}"))
    fields: dict[str, object] = {
        "main": "index.cjs",
        "bin": {PROGRAM: LAUNCHER},
        "engines": {"node": ">=20"},
        "optionalDependencies": dict.fromkeys(platforms, VERSION),
    }
    write_npm_package(folder, contents, NAME, fields, read(HERE / "npm", "*.cjs"))


def pack_clients(pip: Path, npm: Path) -> None:
    """Builds both clients from a temporary copy, so that no files of earlier builds are packed."""
    steps = [
        ("python", [sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", str(pip), "."]),
        ("typescript", ["npm", "ci", "--no-audit", "--no-fund", "--prefer-offline"]),
        ("typescript", ["npm", "pack", "--pack-destination", str(npm)]),
    ]
    with tempfile.TemporaryDirectory(prefix="dist-agent-clients-") as copy:
        built = shutil.ignore_patterns("node_modules", "dist", "build", "__pycache__", ".*_cache")
        shutil.copytree(HERE.parent / "clients", copy, ignore=built, dirs_exist_ok=True)
        for client, command in steps:
            ran = subprocess.run(command, cwd=Path(copy, client), capture_output=True, text=True)
            if ran.returncode != 0:
                sys.exit(f"{ran.stdout}{ran.stderr}error: `{' '.join(command)}` failed")


def pack(program: Path, folder: Path) -> None:
    """Writes all packages. Keeps the packages of other platforms, but deletes those of other versions."""
    executable, beside = program.read_bytes(), program.parent
    platform = platform_of(executable)
    contents = Contents(executable, platform, read(beside, "licenses/*"), read(beside, BILL_OF_MATERIALS))
    pip, npm = folder.resolve() / "pip", folder.resolve() / "npm"
    for packages in (pip, npm):
        packages.mkdir(parents=True, exist_ok=True)
        for outdated in packages.glob("dist[-_]agent*"):
            if not outdated.match(f"*-{VERSION}[-.]*"):
                outdated.unlink()
    write_wheel(pip, contents)
    write_source_package(pip)
    write_platform_package(npm, contents)
    write_launcher(npm, contents)
    pack_clients(pip, npm)
    for path in sorted([*pip.iterdir(), *npm.iterdir()]):
        print(f"{path.stat().st_size // 1_000:>5} kB  {path}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    pack(Path(sys.argv[1]), Path(sys.argv[2]))
