"""The lint of upgrades: what the chart renders or refuses, given the objects that a release has left."""

import base64
import copy
import json
from typing import Any

from harness import require

from .chart import Values, find, hooks_of, projected_files, refusal, render, render_release

NAME = "db-plinth"
VOLUME: Any = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"data-{NAME}-0"}}
USERS: Values = {"edited": {}, "supplied": {}, "removed": {}, "moved": {"existingSecret": "first"}}


def check_upgrades() -> None:
    check_scaling()
    check_unready()
    check_rollback()
    check_earlier_chart()
    check_created_users()


def applied(rendered: list[Any], existing: list[Any] | None = None, ready: int = 3, fails: bool = False) -> list[Any]:
    """Returns the objects after Helm has applied a revision and run its hooks, or only the early ones if it `fails`."""
    objects = {(it["kind"], it["metadata"]["name"]): it for it in uninstalled(existing or [])}
    for it in sorted(copy.deepcopy(rendered), key=lambda it: "post-upgrade" in hooks_of(it)):
        if not hooks_of(it):
            it["metadata"].setdefault("annotations", {})["meta.helm.sh/release-name"] = "db"
        if it["kind"] == "StatefulSet":
            it["status"] = {"readyReplicas": ready} if ready else {}
            objects[VOLUME["kind"], VOLUME["metadata"]["name"]] = VOLUME
        is_kept = it["kind"] in ("Secret", "ConfigMap") and not (fails and "post-upgrade" in hooks_of(it))
        if is_kept or not hooks_of(it):
            objects[it["kind"], it["metadata"]["name"]] = it
    return list(objects.values())


def uninstalled(existing: list[Any]) -> list[Any]:
    """Returns the objects that outlive a revision."""
    return [it for it in existing if it["kind"] in ("Secret", "PersistentVolumeClaim") or hooks_of(it)]


def state_before(rendered: list[Any]) -> dict[str, str]:
    """Returns what the pods and Jobs of a revision find in the ConfigMap of its early hook."""
    data: dict[str, str] = find([it for it in rendered if "pre-upgrade" in hooks_of(it)], "ConfigMap")["data"]
    return data


def check_refused(values: Values, existing: list[Any], expected: str) -> None:
    error = refusal(lambda: render_release(values, existing))
    require(expected in error, f"expected {expected!r} in the refusal of an upgrade to {values}: {error}")


def check_scaling() -> None:
    """The hook runs before pods go, also after `kubectl scale`, but does not hold up the return of missing pods."""
    existing = applied(render_release({"replicas": 5}))
    pods = find(existing, "StatefulSet")["spec"]
    for pods["replicas"], wanted, prepares in ((5, 5, False), (5, 3, True), (3, 3, True), (7, 5, True), (2, 5, False)):
        jobs = [it for it in render_release({"replicas": wanted}, existing) if it["kind"] == "Job" and hooks_of(it)]
        expected = {"pre-rollback", "pre-upgrade"} if prepares else {"pre-rollback"}
        require(expected in map(hooks_of, jobs), f"from {pods['replicas']} pods to {wanted}, no hook is {expected}")
        require(len({it["metadata"]["name"] for it in jobs}) == 1, "a hook would not delete an abandoned upgrade's Job")

    pods["replicas"] = 1
    check_refused({"replicas": 1}, existing, "cannot shrink")


def check_unready() -> None:
    """An upgrade that could only time out fails at once, with the remedy."""
    existing = applied(render_release({}), ready=0)
    check_refused({"image": {"tag": "2"}}, existing, f"kubectl delete statefulset {NAME}")
    check_refused({"replicas": 5}, existing, "replicas cannot change")

    # Nothing stands in the way of a change that needs no restart, or of a paused cluster's new image.
    render_release({"users": {"ada": {}}}, existing)
    find(existing, "StatefulSet")["spec"]["replicas"] = 0
    render_release({"image": {"tag": "2"}}, existing)


def secret(name: str, token: str) -> Any:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": {"token": encode(token)}}


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def tokens_set_by(revision: list[Any], existing: list[Any]) -> dict[str, str]:
    """Returns the token that a revision's Job would give to each user, with the Secrets in `existing`."""
    job = next(it for it in revision if it["kind"] == "Job" and not hooks_of(it))
    files = projected_files(job["spec"]["template"]["spec"], existing)
    users = json.loads(find(revision, "ConfigMap")["data"]["users.json"])
    sources = {user: files[f"/secrets/{entry['token_file']}"] for user, entry in users.items()}
    return {user: find(existing, *source)["data"][key] for user, (source, key) in sources.items()}


def check_rollback() -> None:
    """An upgrade keeps the tokens, and a rollback brings back none that was replaced or removed."""
    first = render_release({"users": USERS})
    require(all(hooks_of(it) for it in first if it["kind"] == "Secret"), "a rollback would restore a Secret")
    existing = applied(first, [secret(name, name) for name in ("first", "second", "third")])
    old = tokens_set_by(first, existing)
    require(all(it["kind"] != "Secret" for it in render_release({"users": USERS}, existing)), "a Secret is replaced")

    find(existing, "Secret", f"{NAME}-user-edited")["data"]["token"] = encode("edited")
    users = {"edited": {}, "supplied": {"existingSecret": "third"}, "moved": {"existingSecret": "second"}}
    second = render_release({"users": users}, existing)
    existing = applied(second, existing)
    expected = {"edited": encode("edited"), "supplied": encode("third"), "moved": encode("second")}
    require(tokens_set_by(second, existing) == expected, "an upgrade does not set the new tokens")

    restored = tokens_set_by(first, existing)
    require(not set(restored.values()) & set(old.values()), "a rollback brings back a token")
    require(restored.pop("moved") == encode("second"), "a rollback takes away the token of an existingSecret")
    for user, token in restored.items():
        require(find(existing, "Secret", f"{NAME}-user-{user}")["data"]["token"] == token, f"{user} lacks its token")

    # An earlier existingSecret counts again once an upgrade names it.
    third = render_release({"users": USERS}, existing)
    require(tokens_set_by(third, applied(third, existing))["moved"] == encode("first"), "a Secret stays hidden")


def check_earlier_chart() -> None:
    """Secrets that are objects of the release leave it without being deleted. Those of others are left alone."""
    existing = applied(render({"users": {"ada": {}}}))
    find(existing, "ConfigMap")["data"]["users.json"] = json.dumps({"ada": {"token_file": "tokens/ada"}})
    upgraded = render_release({"users": {"ada": {}}}, existing)
    copies = find(upgraded, "Secret", f"{NAME}-token-copies")["data"]
    require(list(copies) == ["token-ada"], f"an upgrade from 0.3.0 has the token files {list(copies)}")

    for name in (NAME, f"{NAME}-user-ada"):
        kept = find(upgraded, "Secret", name)
        require(kept["data"] == find(existing, "Secret", name)["data"], f"an upgrade changes the Secret {name}")
        require(kept["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}, f"Helm would delete {name}")

    check_refused({}, [secret(NAME, "foreign")], "does not belong to this release")


def check_created_users() -> None:
    """The Job learns of each user that the chart has created until one has removed it, and of no other."""

    def created(values: Values, existing: list[Any], is_install: bool = False) -> str:
        return state_before(render_release(values | {"removeAllUsers": True}, existing, is_install))["users"]

    first = applied(render_release({"users": {"ada": {}, "bob": {}}}))
    check_refused({"image": {"tag": "2"}}, first, "would remove ada, bob")
    check_refused({}, applied(render_release({"users": {"default": {}}})), "would remove default")
    require(created({}, first) == "ada bob", "empty `users` would remove nobody")
    require(created({}, uninstalled(first), is_install=True) == "ada bob", "a reinstall forgets the users")

    second = render_release({"users": {"eve": {}}}, first)
    require(created({}, applied(second, first, fails=True)) == "ada bob eve", "a failed upgrade forgets the users")
    require(created({}, applied(second, first)) == "eve", "a user that others create later would be removed")

    # Only rendered manifests prune, and only on request. `--reuse-values` keeps the default of 0.5.0.
    values: Values = {"users": {"ada": {}}, "pruneUsers": True}
    require("--prune" not in json.dumps(render_release(values, first)), "an upgrade removes the users of others")
    require("--prune" in json.dumps(render(values)), "rendered manifests ignore pruneUsers")
