"""Connection settings, from arguments and the environment."""

import ipaddress
import os
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self
from urllib.parse import urlsplit

import httpx

DEFAULT_URL: Final = "localhost:4000"

FilePath = str | os.PathLike[str]


def variable(name: str) -> str | None:
    """Reads an environment variable. An empty one, as after a failed substitution, must not select the default."""
    value = os.environ.get(name)
    if value is not None and not value.strip():
        raise ValueError(f"{name} is empty; give it a value, or unset it")
    return value


class TokenFile:
    """Authenticates requests with the first token in a file. Each request reads it again, to follow a rotation."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._token = self._read()
        except OSError as error:
            error.add_note(f"could not read the token file {path}; check PLINTH_TOKEN_FILE, or pass token=")
            raise

    def _read(self) -> str:
        refusal = f"the token file {self._path} is not UTF-8, but perhaps UTF-16; save it as UTF-8"
        try:
            text = self._path.read_text(encoding="utf-8-sig")
        except UnicodeDecodeError:
            # The original error holds the file's bytes, and so the token.
            raise UnicodeError(refusal) from None
        if "\0" in text:
            raise UnicodeError(refusal)
        return text.lstrip().partition("\n")[0].rstrip()

    def __call__(self, request: httpx.Request) -> httpx.Request:
        # The last token outlasts a file that is being replaced. A pipe yields its token only once.
        with suppress(OSError, UnicodeError):
            if self._path.is_file():
                self._token = self._read() or self._token
        if self._token:
            request.headers["authorization"] = f"Bearer {self._token}"
        return request


@dataclass(frozen=True)
class Settings:
    """Everything that another process needs to connect to the same cluster as the same user."""

    urls: tuple[str, ...]
    token: str | None = field(repr=False)
    ca: Path | None
    token_file: TokenFile | None
    cluster_id: str | None
    # Its URL may contain a password.
    proxy: str | None = field(repr=False)

    @classmethod
    def resolve(cls, urls: Sequence[str], token: str | None, ca: FilePath | None, proxy: str | None) -> Self:
        urls = [part.strip() for url in urls for part in url.split(",")]
        urls = urls or re.split(r"[,\s]+", (variable("PLINTH_URL") or DEFAULT_URL).strip(", \t\r\n"))

        if ca == "":
            raise ValueError("ca is empty; name the file of certificate authorities, or pass None")
        ca = ca or variable("PLINTH_CA")
        token_file = _token_file() if token is None else None

        # No response may choose the scheme, because anybody on the network could forge it.
        has_token = bool(token) or token_file is not None
        complete_urls = []
        for url in urls:
            is_exposed = has_token and (proxy is not None or not _is_loopback(url))
            complete_urls.append(_complete_url(url, "https" if ca or is_exposed else "http"))

        ca_path = Path(ca).absolute() if ca else None
        return cls(tuple(complete_urls), token, ca_path, token_file, variable("PLINTH_CLUSTER_ID"), proxy)

    def headers(self) -> dict[str, str]:
        headers = {}
        if self.token:
            headers["authorization"] = f"Bearer {self.token.strip()}"
        if self.cluster_id:
            # The gateways of any other cluster refuse the request.
            headers["plinth-cluster"] = self.cluster_id.strip()
        return headers

    def tls_context(self) -> ssl.SSLContext:
        if all(urlsplit(url).scheme == "http" for url in self.urls):
            # Loading certificates is slow, and this context, which trusts nobody, is never used.
            return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.ca is None:
            return httpx.create_ssl_context()
        try:
            return ssl.create_default_context(cafile=self.ca)
        except OSError as error:
            error.add_note(f"could not load the CA file {self.ca}; check ca= or PLINTH_CA")
            raise


def _token_file() -> TokenFile | None:
    if path := variable("PLINTH_TOKEN_FILE"):
        return TokenFile(Path(path).absolute())
    if "PLINTH_TOKEN" in os.environ:
        raise ValueError("the client does not read PLINTH_TOKEN; pass it as token=, or set PLINTH_TOKEN_FILE")
    return None


def _is_loopback(address: str) -> bool:
    """Returns whether `host:port` is on this machine."""
    host = urlsplit(f"//{address}").hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _complete_url(url: str, default_scheme: str) -> str:
    url = (url if "://" in url else f"{default_scheme}://{url}").rstrip("/")
    parts = urlsplit(url)
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ValueError(f"not the URL of a gateway: {url}")
    return url
