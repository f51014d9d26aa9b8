"""Arguments whose models use one name for two fields: as the alias of one, and as the name of the other."""

import json
from typing import Annotated, Any

import pytest
from pydantic import AliasPath, BaseModel, Field

from dist_agent.app import Was
from dist_agent.app._stored import Arguments, Writing


class Chained(BaseModel):
    name: str = Field(alias="title")
    title: str = Field(default="none", alias="jobTitle")


class Renamed(BaseModel):
    name: str = Field(alias="title")
    title: Annotated[str, Was("job")] = Field(default="none", alias="jobTitle")


class WithPath(Chained):
    city: str = Field(default="Ulm", validation_alias=AliasPath("address", "city"))


class Swapped(BaseModel):
    name: str = Field(alias="title")
    title: str = Field(default="none", alias="name")


class Shown(BaseModel):
    name: str = Field(serialization_alias="title")
    title: str = Field(serialization_alias="jobTitle")


def send(model: Any, name: str, title: str) -> Any:
    arguments = Arguments("add", {"one": (model, ...)})
    person = model.model_validate({"name": name, "title": title}, by_alias=False, by_name=True)
    with Writing({}):
        return arguments.load(arguments.dump({"one": person})[1])["one"]


@pytest.mark.parametrize("model", [Chained, WithPath, Swapped])
def test_the_sdk_refuses_to_send_what_would_be_misread(model: Any) -> None:
    with pytest.raises(ValueError, match=r"would be misread, because `(name|title)` is both"):
        send(model, "Ann", "Boss")


def test_the_sdk_sends_what_is_read_correctly() -> None:
    assert dict(send(Shown, "Ann", "Boss")) == {"name": "Ann", "title": "Boss"}
    assert dict(send(Swapped, "Ann", "Ann")) == {"name": "Ann", "title": "Ann"}


@pytest.mark.parametrize("model", [Chained, Renamed, WithPath, Swapped])
def test_a_client_sends_aliases(model: Any) -> None:
    sent = {"title": "Ann", model.model_fields["title"].alias: "Boss"}
    with Writing({}):
        found = Arguments("add", {"one": (model, ...)}).load(json.dumps({"one": sent}).encode(), False)
    assert found["one"] == model.model_validate(sent)
