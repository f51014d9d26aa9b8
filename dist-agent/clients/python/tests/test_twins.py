"""The async client has the methods of the blocking client, and can run the bodies that it shares with it."""

import ast
import asyncio
import inspect
import pickle
import textwrap
import traceback
from collections.abc import AsyncIterator, Iterator
from typing import Any, get_args, get_origin, get_type_hints

import pytest

import dist_agent
from dist_agent._sender import AsyncSender
from dist_agent._twins import awaited

CLASSES = ["Client", "Agent", "Keyspace", "Budget", "Hold"]


def methods_of(name: str) -> dict[str, Any]:
    members = inspect.getmembers(getattr(dist_agent, name), inspect.isfunction)
    return {name.replace("aclose", "close"): method for name, method in members if not name.startswith("_")}


@pytest.mark.parametrize("name", CLASSES)
def test_both_clients_have_the_same_methods(name: str) -> None:
    blocking, twins = methods_of(name), methods_of(f"Async{name}")
    assert blocking.keys() == twins.keys()
    for method, twin in twins.items():
        assert inspect.signature(twin).parameters == inspect.signature(blocking[method]).parameters
        assert twin.__doc__
        assert not inspect.signature(twin).return_annotation.startswith("Iterator")


@pytest.mark.parametrize("name", CLASSES)
def test_a_shared_method_does_io_only_in_its_last_statement(name: str) -> None:
    shared = [twin for twin in methods_of(f"Async{name}").values() if hasattr(twin, "__wrapped__")]
    assert shared
    for twin in shared:
        function: Any = ast.parse(textwrap.dedent(inspect.getsource(twin))).body[0]
        last = function.body[-1]
        assert isinstance(last, ast.Return), twin
        calls = [node for node in ast.walk(function) if isinstance(node, ast.Call)]
        loops = [call for call in calls if getattr(call.func, "attr", "") in vars(AsyncSender)]
        assert loops == [last.value], twin
        loop = getattr(AsyncSender, ast.unparse(loops[0].func).rpartition(".")[2])
        assert inspect.iscoroutinefunction(twin) == inspect.iscoroutinefunction(loop), twin


@pytest.mark.parametrize("name", CLASSES)
def test_pickle_finds_each_method_by_its_name(name: str) -> None:
    for twin in methods_of(f"Async{name}").values():
        assert pickle.loads(pickle.dumps(twin)) is twin


@pytest.mark.parametrize("name", CLASSES)
def test_the_type_hints_of_a_twin_differ_only_in_the_kind_of_iterator(name: str) -> None:
    for twin in methods_of(f"Async{name}").values():
        if hasattr(twin, "__wrapped__"):
            hints, blocking = get_type_hints(twin), get_type_hints(twin.__wrapped__)
            if not inspect.iscoroutinefunction(twin):
                result, blocking_result = hints.pop("return"), blocking.pop("return")
                assert (get_origin(result), get_origin(blocking_result)) == (AsyncIterator, Iterator)
                assert get_args(result) == get_args(blocking_result)
            assert hints == blocking


def test_a_traceback_names_the_method() -> None:
    agent: Any = dist_agent.AsyncClient("http://127.0.0.1:1").agent("q", "m", "k")
    with pytest.raises(ValueError, match="`keep` is 60") as caught:
        agent.command("add", keep=60).send(None)
    frame = traceback.extract_tb(caught.tb)[1]
    assert (frame.filename, frame.name) == ("<dist_agent._async.AsyncAgent.command>", "command")


def test_a_wrong_name_fails_at_the_call_and_a_wrong_value_at_the_await() -> None:
    agent: Any = dist_agent.AsyncClient("http://127.0.0.1:1").agent("q", "m", "k")
    with pytest.raises(TypeError, match=r"AsyncAgent\.command\(\) got an unexpected keyword argument 'kep'"):
        agent.command("add", kep=60)
    call = agent.command("add", keep=60)
    with pytest.raises(ValueError, match="`keep` is 60"):
        call.send(None)


def test_a_twin_passes_each_kind_of_argument() -> None:
    async def body(self: int, method: int, /, twin: int = 3, *args: int, key: int = 4, **kwargs: int) -> object:
        return self, method, twin, args, key, kwargs

    class Owner:
        method = awaited(body)

    twin: Any = Owner.method
    assert asyncio.run(twin(1, 2)) == (1, 2, 3, (), 4, {})
    assert asyncio.run(twin(1, 2, 5, 6, key=7, method=8)) == (1, 2, 5, (6,), 7, {"method": 8})
