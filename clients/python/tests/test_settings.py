"""Arguments and variables that select the cluster, the user and the scheme."""

from pathlib import Path
from typing import Any

import plinth
import pytest
from conftest import Cluster
from plinth._settings import Settings


@pytest.mark.parametrize("name", ["PLINTH_URL", "PLINTH_CA", "PLINTH_TOKEN_FILE", "PLINTH_CLUSTER_ID"])
def test_an_empty_variable_is_refused(connect: Any, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "")
    with pytest.raises(ValueError, match=f"{name} is empty"):
        connect()


def test_empty_arguments_and_an_empty_list_of_urls_are_refused(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="ca is empty"):
        connect(ca="")

    monkeypatch.setenv("PLINTH_URL", ",")
    for urls in ([], [""]):
        with pytest.raises(ValueError, match="not the URL of a gateway"):
            connect(*urls)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_a_token_file_in_utf_16_is_refused_with_the_remedy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, encoding: str
) -> None:
    file = tmp_path / "token"
    file.write_text("plinth-1\r\n", encoding=encoding)
    monkeypatch.setenv("PLINTH_TOKEN_FILE", str(file))

    with pytest.raises(ValueError, match="save it as UTF-8") as refusal:
        Settings.resolve(["localhost:4000"], None, None, None)
    assert str(file) in str(refusal.value)


def test_a_token_in_a_variable_is_not_ignored(connect: Any, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLINTH_TOKEN", "plinth-1")
    with pytest.raises(ValueError, match="token="):
        connect(cluster.url)
    assert connect(cluster.url, token="").get("missing") is None


def test_another_cluster_refuses_the_client(connect: Any, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLINTH_CLUSTER_ID", cluster.ask("config")["cluster_id"])
    assert connect(cluster.url).get("missing") is None

    monkeypatch.setenv("PLINTH_CLUSTER_ID", "1" * 32)
    with pytest.raises(plinth.RefusedError, match="wrong_cluster"):
        connect(cluster.url).put("k", "v")


@pytest.mark.parametrize(
    ("url", "token", "ca", "proxy", "expected"),
    [
        ("db.invalid:4000", None, None, None, "http://db.invalid:4000"),
        ("db.invalid:4000", "secret", None, None, "https://db.invalid:4000"),
        ("db.invalid:4000", None, "ca.pem", None, "https://db.invalid:4000"),
        ("http://db.invalid:4000", "secret", "ca.pem", None, "http://db.invalid:4000"),
        ("localhost:4000", "secret", None, None, "http://localhost:4000"),
        ("[::1]:4000", "secret", None, None, "http://[::1]:4000"),
        ("localhost:4000", "secret", "ca.pem", None, "https://localhost:4000"),
        ("localhost:4000", "secret", None, "http://proxy.invalid", "https://localhost:4000"),
    ],
)
def test_plaintext_must_be_asked_for_with_an_authority_or_a_remote_token(
    url: str, token: str | None, ca: str | None, proxy: str | None, expected: str
) -> None:
    assert Settings.resolve([url], token, ca, proxy).urls == (expected,)
