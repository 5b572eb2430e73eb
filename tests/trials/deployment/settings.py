"""The lint of the defaults: a new release is safe, an existing one keeps its settings, and any other must choose."""

import json
import time
from functools import partial
from typing import Any

from harness import require

from .chart import CHOICES, Values, find, refusal, render, render_release, template
from .upgrades import NAME, applied, check_refused, state_before, uninstalled

# The defaults of 0.5.0.
PREVIOUS: Values = {"open": True, "tls": {"enabled": False}, "zones": "pod"}
# What `describe` returns for those, and for the present defaults.
PLAIN = {"users": [], "tls": False, "zones": "pod"}
SAFE = {"users": ["default"], "tls": True, "zones": "host"}


def check_settings() -> None:
    check_new()
    check_previous_chart()
    check_unknown()
    check_switch()
    check_permission_to_found()


def describe(objects: list[Any]) -> dict[str, Any]:
    """Returns the settings that a revision's objects put into effect."""
    pod = find(objects, "StatefulSet")["spec"]["template"]["spec"]
    has_tls = "--tls-dir=/secrets/tls" in pod["containers"][0]["args"]
    require(has_tls != ("--insecure" in pod["containers"][0]["args"]), "the nodes need either TLS or --insecure")

    zones = "host" if "requiredDuringScheduling" in json.dumps(pod["affinity"]) else "pod"
    return {
        "users": list(json.loads(find(objects, "ConfigMap", NAME)["data"]["users.json"])),
        "tls": has_tls,
        "zones": "topology" if "topologySpreadConstraints" in pod else zones,
    }


def expect(values: Values, existing: list[Any], expected: dict[str, Any], is_install: bool = False) -> list[Any]:
    """Returns the objects after an install or upgrade, which must have these settings."""
    rendered = render_release(values, existing, is_install)
    require(describe(rendered) == expected, f"the values {values} give {describe(rendered)}, and not {expected}")
    return applied(rendered, existing)


def of_previous_chart(values: Values) -> list[Any]:
    """Returns the objects of a release of 0.5.0, which records no settings. The trial `previous` runs a real one."""
    objects = [it for it in applied(render_release(PREVIOUS | values)) if it["metadata"]["name"] != f"{NAME}-state"]
    del find(objects, "ConfigMap", NAME)["data"]["settings"]
    return objects


def check_new() -> None:
    existing = expect({}, [], SAFE)
    expect({"users": {"ada": {}}}, [], SAFE | {"users": ["ada"]})
    expect({"standbyOf": "s3://bucket/prod"}, [], SAFE | {"users": []})

    # The default user's clients outlast the first other user.
    expect({"users": {"ada": {}}}, existing, SAFE | {"users": ["ada", "default"]})
    expect({}, expect({"defaultUser": False}, existing, SAFE | {"users": []}), SAFE | {"users": []})

    # An uninstalled release has a say only as long as its volumes exist.
    left = uninstalled(expect(PREVIOUS, [], PLAIN))
    expect({}, left, PLAIN, is_install=True)
    expect({}, [it for it in left if it["kind"] != "PersistentVolumeClaim"], SAFE, is_install=True)


def check_previous_chart() -> None:
    for zones in ("pod", "host", "topology"):
        kept = PLAIN | {"zones": zones}
        expect({}, expect({}, of_previous_chart({"zones": zones}), kept), kept)

    existing = of_previous_chart({})
    expect({"zones": "pod", "pruneUsers": True, "open": None, "defaultUser": None}, existing, PLAIN)
    expect({"open": False}, existing, PLAIN | {"users": ["default"]})
    check_refused({"users": {"ada": {}}}, existing, "Set open=false")
    check_refused({"tls": {"enabled": True}}, existing, "--plaintext=both")
    expect({"tls": {"enabled": True}, "extraArgs": ["--plaintext=both"]}, existing, PLAIN | {"tls": True})

    own: Values = {"tls": {"existingSecret": "own"}, "users": {"ada": {}}}
    closed = of_previous_chart(own | {"open": False})
    expect(own | {"users": {}, "removeAllUsers": True}, closed, PLAIN | {"tls": True})
    check_refused({}, closed, "Set that value again")
    check_refused(own | {"users": {}}, closed, "set removeAllUsers=true")

    # A running backup continues without a key, but the next one must choose.
    running: Values = {"backup": {"url": "s3://bucket/prod"}}
    upgraded = expect(running, expect(running, existing, PLAIN), PLAIN)
    check_refused({"backup": {"url": "s3://bucket/other"}}, upgraded, "backup.noEncryption")


def check_unknown() -> None:
    names = {"open": "open (", "tls": "tls.enabled (", "zones": "zones (", "pruneUsers": "pruneUsers ("}
    for missing in CHOICES:
        values: Values = CHOICES | {"users": {"ada": {}}}
        del values[missing]
        error = refusal(partial(template, values))
        require([key for key, name in names.items() if name in error] == [missing], f"without {missing}: {error}")

    existing = of_previous_chart({})
    error = refusal(lambda: render_release({}, uninstalled(existing), is_install=True))
    require("Set open (" in error, f"an install on the volumes of 0.5.0 says: {error}")
    check_refused({}, [it for it in existing if it["kind"] != "StatefulSet"], "Set tls.enabled (")


def check_switch() -> None:
    """Only the value itself founds an open cluster or closes one, and no hook opens one that was closed by hand."""

    def has(values: Values, text: str) -> bool:
        return text in json.dumps(render_release(values, of_previous_chart({})))

    require(has({"open": True}, '"--open"') and not has({}, '"--open"'), "--open does not follow the value")
    require(has({"open": False}, "users enable") and not has({}, "users enable"), "closing does not follow the value")
    require(not has({"open": True}, "users disable"), "a hook opens the cluster")

    opened = applied(render_release({"open": True}))
    require('"--open"' in json.dumps(render_release({}, opened)), "an upgrade without the value drops --open")
    require('"--open"' not in json.dumps(render_release({"open": False}, opened)), "a closed release keeps --open")


def check_permission_to_found() -> None:
    installed = render_release({})
    until = state_before(installed)["found-until"]
    require(0 < int(until) - time.time() <= 3600, f"an install may found a cluster until {until}")
    require(
        "found-until" not in find(applied(installed), "ConfigMap", f"{NAME}-state")["data"], "it outlasts the install"
    )
    require("found-until" not in state_before(render_release({}, applied(installed))), "an upgrade may found a cluster")
    require(all(it["metadata"]["name"] != f"{NAME}-state" for it in render({})), "rendered manifests may found one")

    # The repair of a failed install may still found it, but gets no more time.
    failed = applied(installed, fails=True)
    find(failed, "ConfigMap", f"{NAME}-state")["data"]["found-until"] = "5"
    require(state_before(render_release({}, failed))["found-until"] == "5", "an upgrade changes the permission")
