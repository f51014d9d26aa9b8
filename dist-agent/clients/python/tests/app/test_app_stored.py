"""The codecs of states, rows and arguments, without a node."""

import copy
import dataclasses
import json
import math
from collections import deque
from collections.abc import Callable
from typing import Annotated, Any, Generic, Literal, TypeVar

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    RootModel,
    SecretStr,
    computed_field,
    field_serializer,
    model_serializer,
    model_validator,
)
from typing_extensions import TypedDict

from dist_agent.app import Changed, Removed, Since, Was
from dist_agent.app._core_schemas import IS_OLD_PYDANTIC
from dist_agent.app._outputs import Output
from dist_agent.app._stored import Arguments, Fields, Rows, Unreadable, Writing

T = TypeVar("T")


class Model(BaseModel, frozen=True):
    n: int


class Child(Model, frozen=True):
    more: int = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Data:
    n: int


@dataclasses.dataclass
class Box(Generic[T]):
    item: T


class Typed(TypedDict):
    n: int


class Open(BaseModel, extra="allow"):
    n: int


class Closed(BaseModel, extra="forbid", strict=True):
    n: int = Field(alias="number")


class Wrapped(BaseModel):
    n: int = Field(alias="number")

    @model_validator(mode="wrap")
    @classmethod
    def check(cls, data: Any, handler: Any) -> Any:
        return handler(data)


class Serialized(BaseModel):
    n: int = 0

    @model_serializer
    def write(self) -> dict[str, int]:
        return {"n": self.n}


class Tree(BaseModel):
    kind: Literal["tree"] = "tree"
    children: list["Tree | Model"]


class Account(BaseModel):
    password: SecretStr
    token: str = Field("", exclude=True)

    @computed_field
    def length(self) -> int:
        return len(self.token)


@dataclasses.dataclass
class Late:
    n: int = dataclasses.field(init=False, default=0)


NEWER = {"n": 1, "new": [2**70, {"deep": None}]}
CENTS = Annotated[int, Changed(2, old=int, was="euros", convert=lambda n: n * 100, back=lambda n: n // 100)]


def rewritten(annotation: object, stored: object, edit: Callable[[Any], object] = lambda value: value) -> Any:
    state = Fields("State", {"x": (annotation, ...)})
    with Writing({}):
        values = state.load(json.dumps({"x": stored}).encode(), 1)
        return json.loads(state.dump({"x": edit(values["x"])}))["x"]


@pytest.mark.parametrize("cls", [Model, Data, Typed, Open, Closed, Wrapped, Serialized])
def test_unknown_fields_survive_in_each_container(cls: Any) -> None:
    if cls is Wrapped and IS_OLD_PYDANTIC:
        pytest.skip("this pydantic cannot read the field by its name, so the SDK refuses to store the model")
    cases = [
        (cls | None, NEWER),
        (list[cls], [NEWER, {"n": 1}]),
        (dict[int, tuple[str, cls]], {"5": ["a", NEWER]}),
        (Box[cls], {"item": NEWER, "other": 1}),
        (RootModel[list[cls]], [NEWER]),
        (list[str] | list[cls] | Tree, [NEWER]),
    ]
    for annotation, stored in cases:
        assert rewritten(annotation, stored) == stored, annotation
        assert rewritten(annotation, stored, copy.deepcopy) == stored, annotation


def test_unknown_fields_follow_their_object() -> None:
    changed, items = NEWER | {"n": 2}, [{"n": n, "new": n} for n in range(9, 0, -1)]
    assert rewritten(Model, NEWER, lambda old: old.model_copy(update={"n": 2})) == changed
    assert rewritten(Data, NEWER, lambda old: dataclasses.replace(old, n=2)) == changed
    assert rewritten(Typed, NEWER, lambda old: {**old, "n": 2}) == changed
    assert rewritten(list[Data], items, lambda old: [Data(9), old[3]]) == [{"n": 9}, items[3]]
    assert sorted(rewritten(set[Model], items), key=str) == items[::-1]
    ordered = Annotated[list[Model], AfterValidator(lambda models: sorted(models, key=str))]
    assert rewritten(ordered, items) == items[::-1]
    tree = {"kind": "tree", "children": [{"kind": "tree", "children": [NEWER], "new": 1}]}
    assert rewritten(Tree, tree) == tree


def test_unknown_fields_move_into_rows_but_not_into_other_calls() -> None:
    state, rows = Fields("State", {"x": (Model | None, None)}), Rows("rows", Model)
    with Writing({}):
        value = state.load(json.dumps({"x": NEWER, "y": 1}).encode(), 1)["x"]
        assert value.model_dump() == {"n": 1}
        assert json.loads(rows.dump(value)) == [1, NEWER]
        assert state.dump({"x": None}) == b'{"x":null,"y":1}'
    with Writing({}):
        assert state.dump(state.defaults()) == b'{"x":null}'


def test_values_that_pydantic_omits_are_stored() -> None:
    account = {"password": "secret", "token": "abc"}
    assert rewritten(list[Account], [account]) == [account]
    assert rewritten(SecretStr | None, "secret") == "secret"
    assert rewritten(Late, {"n": 5}) == {"n": 5}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (int, 2.5),
        (float, math.nan),
        (list[float | None], [math.inf]),
        (Annotated[int, Field(ge=0)], -1),
        (list[Model], [Child(n=1)]),
        (dict[str, Any], {"a": Model(n=1)}),
        (deque[Model], deque([Child(n=1)])),
        (dict, {7: 1}),
        (dict[str, Any], {"a": {7: 1, "7": 2}}),
        (dict[str | None, int], {None: 1}),
        (dict[str, Any], {"a": SecretStr("secret")}),
        (Annotated[int, AfterValidator(lambda euros: euros * 100)], 5),
        (Any, object()),
        (bytes, b"\xff"),
    ],
)
def test_a_value_that_cannot_be_read_again_is_refused(annotation: object, value: object) -> None:
    with pytest.raises(ValueError, match="a row of rows cannot be stored"):
        Rows("rows", annotation).dump(value)
    with pytest.raises(ValueError, match="the state of State cannot be stored"):
        Fields("State", {"x": (annotation, ...)}).dump({"x": value})


def test_a_validator_may_normalize_a_value() -> None:
    assert rewritten(Annotated[str, AfterValidator(str.lower)], "a", str.upper).lower() == "a"


def test_an_unmarked_rename_does_not_reset_a_field() -> None:
    stored = b'{"balance":5}'
    with pytest.raises(Unreadable, match=r'Was\("balance"\)'):
        Fields("State", {"credit": (int, 0)}).load(stored, 1)
    assert Fields("State", {"credit": (Annotated[int, Was("balance")], 0)}).load(stored, 1) == {"credit": 5}
    assert Fields("State", {"flag": (Annotated[bool, Since(2)], False)}).load(stored, 1) == {"flag": False}


def test_a_reply_keeps_its_values_as_an_argument() -> None:
    class Bill(BaseModel):
        cents: int = Field(0, serialization_alias="totalCents")

        @computed_field
        def euros(self) -> int:
            return self.cents // 100

    reply = Bill(cents=500).model_dump_json(by_alias=True).encode()
    with Writing({}):
        bill = Arguments("billed", {"bill": (Bill, ...)}).load(b'{"bill":%b}' % reply)["bill"]
        assert Rows("bills", Bill).dump(bill) == b'[1,{"cents":500}]'


def test_an_unreadable_value_is_not_shown() -> None:
    with pytest.raises(Unreadable, match="does not fit") as raised:
        Rows("rows", Literal["a"]).load([1, "private"])
    assert "private" not in str(raised.value)


def test_the_version_rises_only_as_far_as_a_value_needs() -> None:
    state = Fields("State", {"cents": (CENTS, 0), "flag": (Annotated[bool, Since(3)], False)})
    cases = [(500, False, 1, {"euros": 5}), (501, False, 2, {"cents": 501}), (0, True, 3, {"cents": 0, "flag": True})]
    for cents, flag, version, stored in cases:
        with Writing({}) as writing:
            assert (json.loads(state.dump({"cents": cents, "flag": flag})), writing.needed) == (stored, version)
    rows = Rows("rows", str, [Changed(2, old=int), Changed(3, old=float, convert=str, back=float)])
    with Writing({}):
        assert [rows.dump(text) for text in ("5.0", "5.5", "x")] == [b"[1,5]", b"[2,5.5]", b'[3,"x"]']
        assert state.dump(state.defaults()) == b'{"cents":0,"flag":false}', "the state has the version of its rows"


def test_only_a_new_variant_needs_the_new_version() -> None:
    cases: list[tuple[Any, Any, object, object]] = [
        (int, int | None, 5, None),
        (Literal["a"], Literal["a", "b"], "a", "b"),
        (Model, Model | Tree, Model(n=1), Tree(children=[])),
    ]
    for old, new, *values in cases:
        rows = Rows("rows", new, [Changed(2, old=old)])
        with Writing({}):
            assert [json.loads(rows.dump(value))[0] for value in values] == [1, 2]


def test_the_item_that_needs_a_newer_version_is_named() -> None:
    class Bill(BaseModel):
        cents: CENTS

    with Writing({}) as writing:
        Rows("bills", Bill).dump(Bill(cents=501))
        Fields("State", {"flag": (Annotated[bool, Since(3)], False)}).dump({"flag": True})
        Rows("log", int, [Since(4)]).dump(1)
    assert writing.newer_items == {2: "bills.cents", 3: "State.flag", 4: "log"}


def test_arguments_of_all_versions_are_read() -> None:
    code = Annotated[str, Was("zip"), Changed(2, old=int, convert=str, back=int)]
    pay = Arguments("pay", {"cents": (CENTS, ...), "code": (code, ...), "fax": (Annotated[str, Removed(2)], "")})
    for text in (b'{"euros":5,"zip":7}', b'{"cents":500,"code":"7"}'):
        assert pay.load(text, internal=False) == {"cents": 500, "code": "7", "fax": ""}
    with Writing({}):
        assert pay.dump({"cents": 500, "code": "7"}) == (1, b'{"euros":5,"zip":7,"fax":""}')
        assert pay.dump({"cents": 501}, without="code") == (2, b'{"cents":501}')


def test_only_agents_may_send_unknown_fields() -> None:
    add, text = Arguments("add", {"x": (Model, ...)}), json.dumps({"x": NEWER}).encode()
    with Writing({}):
        assert json.loads(add.dump(add.load(text))[1]) == {"x": NEWER | {"$undeclared": ["new"]}}
        with pytest.raises(ValueError, match=r"'Model\.new' is unknown"):
            add.load(text, internal=False)


@pytest.mark.parametrize(
    ("annotation", "advice"),
    [
        (Annotated[int, Removed(2)], "give it a default"),
        (Annotated[int, Was("other")], "both use the name"),
        (Annotated[int, Was("w")] | None, "around the whole type"),
        (Annotated[str, Changed(2, old=int)], "`convert` and `back`"),
        (Annotated[int, Changed(2, old=float, convert=round, back=float)], 'was="x"'),
    ],
)
def test_a_mark_that_cannot_work_is_refused(annotation: object, advice: str) -> None:
    with pytest.raises(TypeError, match=advice):
        Arguments("method", {"x": (annotation, ...), "other": (int, 0)})


def test_undeclared_keys_of_a_typed_dict_are_stored() -> None:
    assert rewritten(list[Typed | Model | None], [], lambda _: [NEWER]) == [NEWER]
    rows = Rows("rows", Typed)
    assert rows.load(json.loads(rows.dump(NEWER))) == NEWER
    assert rows.snapshot(NEWER) != rows.snapshot({"n": 1})
    for value in (object(), Model(n=1), SecretStr("secret"), math.nan):
        with pytest.raises(ValueError, match="cannot be stored"):
            rows.dump({"n": 1, "other": value})


def test_an_unmarked_rename_is_refused_at_each_depth() -> None:
    old = {"n": 1, "former": 5}
    cases: list[tuple[Any, object]] = [
        (Child, old),
        (dict[str, list[Child]], {"a": [old]}),
        (Tree | Child, old),
        (Late, {"former": 5}),
        (Model, {"former": 5}),
    ]
    for annotation, stored in cases:
        with pytest.raises(Unreadable, match=r'Was\("former"\)'):
            rewritten(annotation, stored)
        with pytest.raises(Unreadable, match=r'Was\("former"\)'):
            Rows("rows", annotation).load([1, stored])


def test_a_custom_serializer_loses_no_stored_field() -> None:
    class Order(BaseModel):
        items: list[Data]

        @field_serializer("items")
        def write(self, items: list[Data]) -> list[dict[str, int]]:
            return [{"n": item.n, "double": 2 * item.n} for item in items]

    derived = {"items": [{"n": 1, "double": 2}]}
    assert rewritten(Order, derived) == derived
    for annotation, stored in ((Serialized, {"former": 5}), (Order, {"items": [{"n": 1, "former": 5}]})):
        with pytest.raises(Unreadable, match="`former` inside a custom serializer"):
            rewritten(annotation, stored)


def test_a_late_mark_drops_neither_value_of_an_undetected_rename() -> None:
    class MarkedDict(TypedDict, total=False):
        n: Annotated[int, Was("former")]

    class MarkedModel(BaseModel, extra="allow"):
        n: Annotated[int, Was("former")] = 0

    both = {"former": 5, "n": 1}
    for unmarked, marked in ((Typed, MarkedDict), (Open, MarkedModel)):
        assert rewritten(unmarked, both) == both
        assert rewritten(marked, {"former": 5}) == {"former": 5}
        with pytest.raises(Unreadable, match="both its old and its new name"):
            rewritten(marked, both)


def test_a_field_that_the_class_never_had_is_no_rename() -> None:
    with Writing({}):
        from_reply = Arguments("add", {"x": (Model, ...)}).load(json.dumps({"x": NEWER}).encode())["x"]
        converted = Rows("rows", Model, [Changed(2, old=Open)]).load([1, NEWER])
        rows = [json.loads(Rows("rows", Model).dump(value)) for value in (from_reply, converted)]
    for _, stored in rows:
        assert rewritten(Child, rewritten(Model, stored)) == NEWER | {"more": 1, "$undeclared": ["new"]}


class Comment(BaseModel):
    score: int = 0
    fax: Annotated[str, Removed(2)] = ""
    ip: Annotated[str, Removed(2), Field(exclude=True)] = ""


def test_the_error_for_an_unknown_nested_field_lists_the_valid_names() -> None:
    add = Arguments("add", {"comments": (list[Comment | Model], ...)})
    with pytest.raises(ValueError, match=r"^'Comment\.scor' is unknown: omit it, or use one of `score`$"):
        add.load(b'{"comments":[{"scor":1}]}', internal=False)


def test_only_internal_replies_show_a_removed_field() -> None:
    rows, reply = Rows("comments", Comment), Output("the reply", Comment)
    old = [1, {"score": 1, "fax": "f", "ip": "i"}]
    assert reply.dump(rows.load(old), internal=True) == b'{"score":1,"fax":"f"}'
    assert reply.dump(rows.load(old)) == b'{"score":1}'
    nested = Output("the reply", dict[int, list[Comment | Model] | None])
    assert nested.dump({7: [Model(n=1), rows.load(old)], 8: None}) == b'{"7":[{"n":1},{"score":1}],"8":null}'
    with Writing({"version": 1}):
        assert json.loads(rows.dump(rows.load(old))) == old
    with Writing({"version": 2}):
        assert rows.dump(rows.load(old)) == b'[2,{"score":1}]'
