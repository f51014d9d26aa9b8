"""The build backend of the source package. pip uses it only if no wheel fits, so it only explains the failure."""

import sys
import sysconfig
from pathlib import Path
from typing import NoReturn


def build_wheel(*_arguments: object, **_options: object) -> NoReturn:
    """Exits with a message that names this platform and the supported ones."""
    platforms = Path(__file__).with_name("platforms.txt").read_text()
    sys.exit(
        f"dist-agent-node has no program for {sysconfig.get_platform()}, only wheels for {platforms}.\n"
        "Use WSL or a Linux container, or build the program with Rust: see https://github.com/dist-agent/dist-agent.\n"
        "The client works without this package: install dist-agent without the extra [node]."
    )


build_sdist = get_requires_for_build_wheel = build_wheel
