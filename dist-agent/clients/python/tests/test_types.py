"""Generates types from running nodes with `ctl types`. Then checks and runs the programs in `clients/typed`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from nodes import Node, free_port

from dist_agent import Client

PROGRAM = os.environ.get("DIST_AGENT_PROGRAM", "")
CLIENTS = Path(__file__).parents[2]
MANUAL = Path(os.environ.get("MANUAL", CLIENTS / "../../docs"))
TYPESCRIPT = CLIENTS / "typescript"
TOOLS = TYPESCRIPT / "node_modules"

STEP_DEADLINE = 300
"""How long a compiler or a program may run, in seconds."""

pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


@dataclass
class Project:
    """A user's folder. `variables` has the address of each node."""

    folder: Path
    variables: dict[str, str]

    def run(self, *command: str | Path) -> str:
        variables = os.environ | self.variables
        ran = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True, timeout=STEP_DEADLINE
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    folder = tmp_path_factory.mktemp("typed")
    shutil.copytree(CLIENTS / "typed", folder, dirs_exist_ok=True)
    project = Project(folder, {"PYTHONPATH": str(CLIENTS / "python/src")})
    examples = {name: str(Path(PROGRAM).parent / "examples" / name) for name in ("chat", "saas", "refusing")}
    with ExitStack() as running:
        for name, program in {"built_in": PROGRAM, **examples}.items():
            flags = ["--name", "n1", "--memory", "--listen", f"127.0.0.1:{free_port()}", "--dev-tls", f"{folder}/tls"]
            node = Node(program, flags, free_port(), folder / f"{name}.log", None)
            running.callback(node.kill)
            node.start()
            node.ask_until({200}, "GET", "/readyz")
            node.ask_until({204}, "PUT", "/v1/quotas/acme", '{"limit": null}')
            project.variables[name.upper()] = node.address
            for language, ending in (("python", "py"), ("typescript", "ts")):
                source = project.run(PROGRAM, "ctl", "--http", node.address, "types", language)
                (folder / f"{name}.{ending}").write_text(source)
        yield project


def test_python_calls_are_checked_and_run(project: Project) -> None:
    project.run(sys.executable, "-m", "mypy", "--strict", "--warn-unreachable", "calls.py")
    project.run(sys.executable, "calls.py")


def built_in_replies(project: Project) -> Iterator[str]:
    """Sends the example request of each built-in method. Yields TypeScript that checks the type of each real reply."""
    address = project.variables["BUILT_IN"]
    modules = json.loads(project.run(PROGRAM, "ctl", "--http", address, "--output", "json", "methods"))["modules"]
    yield 'import type * as types from "./built_in.js";'
    with Client(address) as client:
        for module in modules:
            agent = client.agent("acme", module["name"], "examples")
            # The first command creates the agent, and a later one may remove it.
            first, *others = module["methods"]
            for method in [first, *sorted(others, key=lambda method: method["kind"] != "query")]:
                reply = json.dumps(getattr(agent, method["kind"])(method["body"]))
                function = f"types.{module['name'].title()}Agent[{method['name']!r}]"
                yield f"({reply}) satisfies Awaited<ReturnType<{function}>>;"


def test_typescript_calls_are_checked_and_run(project: Project) -> None:
    compiler, package = TOOLS / "typescript/bin/tsc", project.folder / "node_modules/dist-agent"
    project.run("node", compiler, "--project", TYPESCRIPT, "--outDir", package / "dist")
    shutil.copy(TYPESCRIPT / "package.json", package)
    for installed in TOOLS.iterdir():
        (package.parent / installed.name).symlink_to(installed)
    options = {"rootDir": ".", "outDir": "dist", "types": ["node"], "skipLibCheck": True}
    settings = {"extends": str(TYPESCRIPT / "tsconfig.json"), "compilerOptions": options, "include": ["*.ts"]}
    (project.folder / "tsconfig.json").write_text(json.dumps(settings))
    (project.folder / "package.json").write_text('{"type": "module"}')
    (project.folder / "replies.ts").write_text("\n".join(built_in_replies(project)))
    manual = (MANUAL / "build/types.md").read_text().split("```typescript")[1].split("```")[0]
    manual = manual.replace("./agents.js", "./chat.js").replace("http://127.0.0.1:8101", project.variables["CHAT"])
    (project.folder / "manual.ts").write_text(manual)
    project.run("node", compiler)
    project.run(TOOLS / ".bin/oxlint", "--deny-warnings", "calls.ts")
    project.run("node", "dist/calls.js")
    assert project.run("node", "dist/manual.js") == ""
    with Client(project.variables["CHAT"]) as client:
        assert client.agent("default", "room", "lobby").query({"history": {}})[-1]["text"] == "hi"
