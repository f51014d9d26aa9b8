"""The TLS contexts of a client."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress

import httpx2

_File = str | os.PathLike[str]


class Tls:
    """The CAs that a client trusts, and its own certificate."""

    def __init__(self, ca: _File | None, certificate: tuple[_File, _File] | None, *, is_used: bool) -> None:
        self._ca, self._certificate, self._is_used = ca, certificate, is_used
        self._first = self._create()

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection."""
        # The package truststore asks macOS or Windows. It locks its context during each handshake, so a node that hangs
        # would block the connections to all other nodes.
        if "truststore" in type(self._first).__module__:
            # The caller may have deleted the files of its certificate.
            with suppress(OSError):
                return self._create()
        return self._first

    def _create(self) -> ssl.SSLContext:
        if not self._is_used:
            # Loading the system's CAs would take 50 ms.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        elif self._ca is not None or os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"):
            context = ssl.create_default_context(cafile=self._ca)
        else:
            # Unlike `ssl`, this also finds the system's CAs in a Mac's keychain, and for a Python built elsewhere.
            context = httpx2.create_ssl_context()
        if self._certificate is not None:
            context.load_cert_chain(*self._certificate)
        return context
