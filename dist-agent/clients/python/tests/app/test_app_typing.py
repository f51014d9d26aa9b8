"""`mypy --strict` accepts agents and their clients, and finds each planted mistake."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

MISTAKES = [
    ("Stock.take, item, count", "Stock.take, item, item"),
    ("Stock.take, item, count", "Stock.take, item"),
    ("Stock.take, item, count", "Stock.take, 7, count"),
    ("Stock.take,", "Stock.tkae,"),
    ('text="recalled"', 'txet="recalled"'),
    ("then(self.taken, item)", "then(self.taken)"),
    ("then(self.taken, item)", "then(self.taken, count)"),
    ("then(self.taken, item)", "then(self.note)"),
    ("then(self.taken, item)", "then(self.note, item)"),
    ("then(self.informed, order)", "then(self.informed)"),
    ("or_else(self.not_taken, item)", "or_else(self.not_taken, count)"),
    ("run(describe, item)", "run(describe, count)"),
    ("then(self.note)", "then(self.taken, item)"),
    (".expire()", ".expir()"),
    (".expire()", ".note(1)"),
    ("days=1", "dasy=1"),
    ("self.cents += cents", "self.cnets += cents"),
    ("self.cents += cents", "self.cents += cents / 2"),
    ("push(Line(item=item, cents=cents))", "push(item)"),
    ("self.buyers[order.key] =", "self.buyers[order] ="),
    ("self.lines.newest(50)", "list(self.lines)"),
    ("serve(Order,", "serve(Line,"),
]

CLIENT_MISTAKES = [
    ("call(Ticket.close)", "call(Ticket.deadline)"),
    ("call(Ticket.close)", "call(Ticket.close, 1)"),
    ('subject, Decimal("0.10")', "subject, 0.1"),
    ("row.fields.subject", "row.fields.title"),
    ("row.fields.price", "row.fields.subject"),
]


@pytest.mark.parametrize(("file", "mistakes"), [("typed_shop.py", MISTAKES), ("typed_desk.py", CLIENT_MISTAKES)])
def test_mypy_accepts_the_program_and_rejects_each_mistake(
    tmp_path: Path, file: str, mistakes: list[tuple[str, str]]
) -> None:
    program = Path(__file__).with_name(file).read_text()
    (tmp_path / "correct.py").write_text(program)
    expected = set()
    for number, (right, wrong) in enumerate(mistakes):
        assert program.count(right) == 1, right
        (tmp_path / f"mistake_{number}.py").write_text(program.replace(right, wrong))
        line = program[: program.index(right)].count("\n") + 1
        expected.add(f"mistake_{number}.py:{line}")

    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "."]
    env = {**os.environ, "MYPYPATH": str(Path(__file__).parents[2] / "src")}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300)
    assert set(re.findall(r"^(\S+:\d+): error", done.stdout, re.MULTILINE)) == expected, done.stdout + done.stderr
