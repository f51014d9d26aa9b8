"""Arguments whose models use one name for two fields: as the alias of one, and as the name of the other."""

import json
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field

from dist_agent.app import Changed, Was
from dist_agent.app._outputs import Output
from dist_agent.app._stored import Arguments, Rows, Writing


class Chained(BaseModel):
    name: str = Field(alias="title")
    title: str = Field(default="none", alias="jobTitle")


class Renamed(BaseModel):
    name: str = Field(alias="title")
    title: Annotated[str, Was("job")] = Field(default="none", alias="jobTitle")


class Swapped(BaseModel):
    name: str = Field(alias="title")
    title: str = Field(default="none", alias="name")


class Shared(BaseModel):
    title: str
    name: str = Field(validation_alias="title")


class Shown(BaseModel):
    name: str = Field(serialization_alias="title")
    title: str = Field(serialization_alias="jobTitle")


def ann(model: type[BaseModel]) -> BaseModel:
    return model.model_validate({"name": "Ann", "title": "Boss"}, by_alias=False, by_name=True)


def load(annotation: Any, sent: object) -> Any:
    with Writing({}):
        return Arguments("add", {"one": (annotation, ...)}).load(json.dumps({"one": sent}).encode(), False)["one"]


@pytest.mark.parametrize("model", [Chained, Renamed, Swapped, Shared, Shown])
def test_an_argument_from_the_sdk_keeps_its_values(model: Any) -> None:
    person = ann(model)
    for annotation, value in [(model, person), (list[model | int], [1, person])]:
        arguments = Arguments("add", {"one": (annotation, ...)})
        for is_internal in (True, False):
            with Writing({}):
                loaded = arguments.load(arguments.dump({"one": value})[1], is_internal)["one"]
                assert Rows("rows", annotation).dump(loaded) == Rows("rows", annotation).dump(value)


@pytest.mark.parametrize("model", [Chained, Renamed, Swapped, Shared])
def test_a_client_sends_aliases(model: Any) -> None:
    alias = model.model_fields["title"].alias or "title"
    for sent in ({"title": "Ann"}, {"title": "Ann", alias: "Boss"}):
        assert load(model, sent) == model.model_validate(sent)


def test_a_missing_field_does_not_take_the_value_of_another() -> None:
    with pytest.raises(ValueError, match="Field required"):
        load(Swapped, {"name": "Boss"})
    with pytest.raises(ValueError, match="is unknown"):
        load(Chained, {"title": "Ann", "jobTitle": "Boss", "name": "Bob"})


def test_a_converted_argument_keeps_its_values() -> None:
    change = Changed(2, old=str, convert=lambda name: Chained(title=name, jobTitle="Boss"), back=lambda one: one.name)
    assert load(Annotated[Chained, change], "Ann") == Chained(title="Ann", jobTitle="Boss")


@pytest.mark.parametrize("model", [Chained, Renamed, Swapped, Shown])
def test_a_reply_keeps_its_values(model: Any) -> None:
    person = ann(model)
    reply = Output("the result", model).dump(person, internal=True)
    assert Output("the result", model).load(reply) == load(model, json.loads(reply)) == person
