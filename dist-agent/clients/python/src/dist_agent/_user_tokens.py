"""Signs tokens for end users: JSON Web Tokens with the algorithm HS256."""

from __future__ import annotations

import base64
import hmac
import json
import math
import time
from collections.abc import Iterable, Mapping
from typing import Required, TypedDict

from ._requests import DAY, milliseconds

# The limits that nodes apply.
MIN_SECRET_BYTES = 32
MAX_SUBJECT_BYTES = 256
MAX_TOKEN_BYTES = 8 << 10


class Grant(TypedDict, total=False):
    """The rights of an end user for the agent with this `key`, or for all agents whose keys start with `prefix`."""

    quota: Required[str]
    module: Required[str]
    key: str
    prefix: str
    """A prefix must end in a separator, because `"ann"` also matches `"anna"`."""
    commands: list[str] | tuple[str, ...]
    """The names of the allowed commands. Defaults to none."""
    queries: list[str] | tuple[str, ...]
    """The names of the allowed queries. Defaults to none."""
    watch: bool
    """Whether the user may watch the allowed queries. Defaults to false."""
    listen: bool
    """Whether the user may also read all messages of the agent, and the streams of its tasks. Defaults to false."""


def sign_token(*, signer: str, secret: str, subject: str, agents: Iterable[Grant], expires: float = 600) -> str:
    """Returns a token for an end user. Call this on your server only, because anybody with the secret can sign.

    `signer` and `secret` are the `name` and the `secret` of a `[[signer]]` in the nodes' file of tokens. `subject` is
    the user's id in your application. The token is valid for `expires` seconds: 1 second to 24 hours.
    """
    _check_size("secret", secret, MIN_SECRET_BYTES, math.inf)
    _check_size("signer", signer, 1, math.inf)
    _check_size("subject", subject, 1, MAX_SUBJECT_BYTES)
    end = int(time.time() + milliseconds("expires", expires, 1, DAY, "1 second to 24 hours") / 1000)
    header = {"alg": "HS256", "typ": "JWT", "kid": signer}
    claims = {"sub": subject, "exp": end, "agents": [_checked(grant) for grant in agents]}
    parts = (json.dumps(part, ensure_ascii=False, separators=(",", ":")) for part in (header, claims))
    signed = b".".join(_base64url(part.encode()) for part in parts)
    token = signed + b"." + _base64url(hmac.digest(secret.encode(), signed, "sha256"))
    if len(token) > MAX_TOKEN_BYTES:
        advice = "replace many keys with one `prefix`"
        raise ValueError(f"the token has {len(token)} bytes, but may have at most {MAX_TOKEN_BYTES}: {advice}")
    return token.decode()


def _checked(grant: object) -> dict[str, object]:
    if isinstance(grant, Mapping):
        rest = dict(grant)
        names = [rest.pop(name, None) for name in ("quota", "module", "key" if "key" in rest else "prefix")]
        lists = [names, rest.pop("commands", []), rest.pop("queries", [])]
        flags = [rest.pop("watch", False), rest.pop("listen", False)]
        if all(map(_is_list_of_strings, lists)) and all(isinstance(flag, bool) for flag in flags) and not rest:
            return dict(grant)
    raise ValueError(
        f"{grant!r} in `agents` must be a dict with the strings `quota`, `module`, and either `key` or `prefix`; it "
        "may also have the lists of names `commands` and `queries`, and the bools `watch` and `listen`"
    )


def _is_list_of_strings(items: object) -> bool:
    return isinstance(items, list | tuple) and all(isinstance(item, str) for item in items)


def _check_size(name: str, text: object, least: int, most: float) -> None:
    """Checks the argument `name`. Errors do not quote its value, which may be secret."""
    if not isinstance(text, str):
        raise TypeError(f"`{name}` has type {type(text).__name__}, but must be a str")
    if not least <= (size := len(text.encode())) <= most:
        allowed = f"at least {least}" if most == math.inf else f"{least} to {most}"
        raise ValueError(f"`{name}` has {size} bytes, but must have {allowed}")


def _base64url(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")
