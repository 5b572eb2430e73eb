"""Uses the console in a real browser, mostly by keyboard.

usage: page.py URL TOKEN DIRECTORY, with the administrator's token and a directory for pictures

Each check looks at what the page shows, as a user would. A hot key and a lock are planted in the cluster. Faults
of machines would need root and minutes, so they are put into the gateway's responses.
"""

import json
import re
import sys
from pathlib import Path
from urllib.request import Request

from browser import MARKUP, PATIENCE_S, Api, Page, browser
from page_keys import check_keys
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

# Each view, with an element and a text that it shows once it has loaded.
VIEWS = {
    "overview": ("load-note", "3 gateways"),
    "nodes": ("shard-details", "from the start"),
    "keys": ("folders", "All keys"),
    "activity": ("hot-content", "per second"),
    "events": ("timeline-content", "cold start"),
    "configuration": ("parameter-list", "history_bytes"),
}
LOCK = f"jobs/{MARKUP}"


def every_view_fits(page: Page) -> None:
    """At the widths of a telephone and of a desk, light and dark."""
    page.shows("health", "ready")
    for view, (element, text) in VIEWS.items():
        page.open(view)
        page.shows(element, text)
        assert page.driver.title.startswith(view.title()), page.driver.title
        for width, scheme in [(400, "dark"), (1400, "light")]:
            media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
            page.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
            page.fits(width)
            page.picture(f"{view}-{width}-{scheme}")


def views_have_addresses(page: Page) -> None:
    for address, title in [("#/nodes", "Nodes"), ("#slow", "Activity"), ("#/no/such?view", "Overview")]:
        page.driver.get(f"{page.url}/{address}")
        page.shows("title", title)
    page.driver.back()
    page.shows("title", "Activity")
    page.driver.refresh()
    page.shows("title", "Activity")


def charts_begin_with_a_period_that_fits_the_history(page: Page) -> None:
    page.open("nodes")
    for samples, tick in [(3, "5 min"), (100, "60 min")]:
        history = json.dumps({"interval_ms": 10_000, "nodes": [{"node": "node-1", "cpu_millicores": [50] * samples}]})
        with page.rewriting(f"path === '/v1/resources' ? {history} : body"):
            page.shows("node-charts", f"\N{MINUS SIGN}{tick}")


def nodes_have_figures_and_history(page: Page) -> None:
    page.open("nodes")
    for node in ["node-1", "node-2", "node-3"]:
        figures = r"\d+% [\d.]+ of [\d.]+\s+\d+%\s+[\d.]+ MB of .*\s+\d+% .* free\s+[\d.]+ m?s [\d.]+ m?s.*"
        page.shows_line("node-table", rf"{node} \w+ {figures}")
    page.shows("node-list", "standby")
    page.until("each node has a line", lambda: len(page.driver.find_elements(By.CSS_SELECTOR, "#node-charts g")) == 12)

    script = "return [...document.querySelectorAll('#node-charts .line')].every((line) => line.getAttribute('d'))"
    page.until("each line has points", lambda: bool(page.driver.execute_script(script)))
    page.press("5 min")
    page.shows("node-charts", "\N{MINUS SIGN}5 min")
    page.press("1 hour")
    page.shows("node-charts", "\N{MINUS SIGN}60 min")


def link_keeps_the_focus(page: Page) -> None:
    """The table of nodes is redrawn as its figures change, also while a keyboard user is on one of its links."""
    run = page.driver.execute_script
    run("window.link = document.querySelector('#node-table a'); link.focus()")
    page.until("the table is redrawn", lambda: not run("return link.isConnected"))
    assert run("return document.activeElement.href === link.href"), "a refresh has moved the focus"


def overview_fits_one_screen(page: Page) -> None:
    page.fits(1400)
    height = page.driver.execute_script("return document.documentElement.scrollHeight")
    assert height <= 900, f"the overview is {height} pixels high"


def bad_machines_are_found(page: Page) -> None:
    """Gives node-2 a slow disk, and starves node-3."""
    cause = "node-3 is short of processor time"
    finding = {"kind": "cpu_starved", "severity": "warning", "nodes": ["node-3"], "cause": cause, "action": "add some"}
    status = f"""{{ ...body, findings: [{json.dumps(finding)}], nodes: body.nodes.map((it) => ({{
        ...it,
        resources: {{ ...it.resources, disk: undefined, cpu_wait_percent: it.node === 'node-3' ? 93 : 0 }},
        logs: it.logs.map((log) => ({{ ...log, lag_ms: 0, sync_ms: it.node === 'node-2' ? 140 : 1 }})),
    }})) }}"""

    with page.rewriting(f"path === '/v1/status' ? {status} : body"):
        for text, node, figure in [("node-2 has a slow disk", "node-2", "140 ms"), (cause, "node-3", "93%")]:
            page.open("overview")
            page.shows("attention", text)
            page.shows("problems", "2 problems")
            page.shows("attention-note", "2 problems")
            overview_fits_one_screen(page)
            page.follow("attention", text)
            page.shows("node-problems", "Action: ")
            page.shows("node-problems", f"Problems caused by {node}: 1 of 2")
            assert page.find("#node-table .selected th").text == node
            assert figure in [cell.text for cell in page.driver.find_elements(By.CSS_SELECTOR, ".selected .high")]
        assert page.find("#node-table tbody tr:last-child th").text == "node-1", "the healthy node is not last"


def plant_lock(api: Api) -> str:
    """Returns the holder's lease."""
    holder, waiter = (api.post("/v1/leases", ttl="10m")["lease"] for _ in range(2))
    api.put({LOCK.encode(): b"", f"{LOCK}/plinth-lock-1".encode(): b"web-1 pid 42"}, lease=holder)
    api.put({f"{LOCK}/plinth-lock-0".encode(): b"web-2 pid 43"}, lease=waiter)
    return str(holder)


def lock_is_listed_but_needs_no_attention(page: Page, holder: str) -> None:
    """A lock with a waiter is also what a healthy election looks like."""
    page.open("overview")
    page.shows("load-note", "3 gateways")
    assert "jobs/" not in page.text("attention")
    page.open("activity")
    page.press(f"Show leases for {LOCK}")
    page.shows("leases-content", "All leases")
    page.shows("leases-content", holder)
    lines = page.text("leases-content").splitlines()
    assert lines[1].startswith(f"holds the lock {LOCK} web-1 pid 42") and "(administrator)" in lines[1], lines
    assert lines[2].startswith(f"waits for the lock {LOCK} web-2 pid 43"), lines


def watches_are_counted(page: Page, api: Api) -> None:
    page.open("overview")
    page.shows("load-note", "0 open watches")
    request = Request(f"{api.url}/v1/keys?prefix=quiet/&watch", headers={"Accept": "text/event-stream"})
    with api.opener.open(request, timeout=PATIENCE_S):
        page.shows("load-note", "1 open watch")


def hot_key_is_found(page: Page, api: Api) -> None:
    key = f"busy/{MARKUP}"

    def is_listed() -> bool:
        api.post("/v1/transactions", reads=[{"key": key}] * 100)
        return key in page.text("attention")

    page.open("overview")
    page.until("the hot key needs attention", is_listed)
    page.follow("attention", key)
    page.shows("hot-content", f"{key}hot")
    page.press("Show hot for busy/")
    page.shows("hot-content", "These keys are in no further folder.")
    assert not page.driver.find_elements(By.CSS_SELECTOR, "main img"), "a key is taken for markup"


def timeline_needs_no_token(page: Page) -> None:
    """The trace is a link if the gateway knows a trace UI, and otherwise an id."""
    page.open("events")
    for settings, trace in [("{}", "trace [0-9a-f]{32}"), ("{ traces: '/jaeger' }", "trace")]:
        with page.rewriting(f"path === '/page/settings.json' ? {settings} : body"):
            page.shows_line("timeline-content", trace)
            page.shows("timeline-content", "The administrator's token adds")


def timeline_is_complete_with_a_token(page: Page) -> None:
    page.open("events")
    page.shows("timeline-content", "cold start")
    assert page.find("#timeline .phases").is_displayed(), "the recovery lacks its phases"
    page.find("#timeline select").send_keys("config")
    page.until("only changes are listed", lambda: "cold start" not in page.text("timeline-content"))
    page.shows_line("timeline-content", r".*Ann\+ops@example.com.*\nconfiguration \d+ · by .*")


def superseded_finding_is_not_resolved(page: Page) -> None:
    finding = {"kind": "cpu_starved", "severity": "warning", "nodes": []}
    end = {"kind": "finding", "unix_ms": 0, "finding": finding, "ended": True}
    events = json.dumps({"events": [{**end, "message": "one"}, {**end, "message": "two", "superseded": True}]})

    page.open("events")
    with page.rewriting(f"path.startsWith('/v1/events') ? {events} : body"):
        page.shows_line("timeline-content", r"resolved\s+one\s+.*\s+ended\s+two")


def parameters_are_explained(page: Page) -> None:
    """The configuration omits `history_bytes`, since it has its default."""
    config = "{ ...body, parameters: { ...body.parameters, storage_lost_ms: 45000, logs: 5 } }"
    page.open("configuration")
    with page.rewriting(f"path === '/v1/config' ? {config} : body"):
        page.shows_line("parameter-list", r"storage_lost_ms\s*changed from 30,000\nHow long a storage may be down .*")
        page.shows_line("parameter-list", r"logs\s*automatic")
        page.shows_line("parameter-list", r"history_bytes\nThe most history .* on disk.\s+1,024 MiB 1,073,741,824")
        assert page.text("parameter-list").count("changed from") == 1, page.text("parameter-list")


def timeline_is_readable_during_an_outage(page: Page) -> None:
    finding = {"kind": "no_quorum", "severity": "critical", "nodes": [], "cause": "two nodes are down"}
    status = json.dumps({"health": "unavailable", "ready": False, "findings": [finding]})
    needs_quorum = r"/^\/v1\/(recoveries|config|events(?!.*cached))/.test(path)"
    refusal = "Response.json({ code: 'no_quorum', detail: 'no majority' }, { status: 503 })"

    page.open("events")
    with page.rewriting(f"{needs_quorum} ? {refusal} : path === '/v1/status' ? {{ ...body, ...{status} }} : body"):
        for text in ["cannot be read now", "two nodes are down", "cold start"]:
            page.shows("timeline-content", text)


def nodes_are_listed_without_a_quorum(page: Page) -> None:
    """The tab is opened during the outage, so only the gateway's history names the nodes."""
    refusal = "Response.json({ code: 'no_quorum', detail: 'no majority' }, { status: 503 })"
    health = "path === '/v1/cluster/health' ? { healthy: false, reasons: [] } : body"

    page.open("nodes")
    with page.rewriting(f"path === '/v1/nodes' ? {refusal} : {health}"):
        page.shows("node-table", "node-3 unknown")
        page.shows("node-charts", "node-3")


def dead_gateway_leaves_nothing_that_looks_current(page: Page) -> None:
    run = page.driver.execute_script
    page.open("configuration")
    page.shows("parameter-list", "history_bytes")
    page.open("nodes")
    page.shows("node-list", "serving")

    run("window.realFetch = fetch; window.fetch = () => Promise.reject(new TypeError('Failed to fetch'))")
    page.shows("health", "status unavailable")
    page.until("no service has a role", lambda: not re.search("serving|leader", page.text("node-list")))
    page.open("configuration")
    page.shows_line("parameter-list", "These values are from .* ago: no connection to the gateway")

    run("window.fetch = realFetch")
    page.shows("health", "ready")
    page.until("the warning is gone", lambda: "These values" not in page.text("parameter-list"))


def figures_outlast_a_stalled_recovery(page: Page) -> None:
    def has_all_figures() -> bool:
        return "Rate limit" in page.text("figures") and "\N{EN DASH}" not in page.text("figures")

    page.open("overview")
    page.until("every tile has a figure", has_all_figures)

    # Unlike `rewriting`, this does not reload the page, which would forget the figures.
    page.driver.execute_script("""
        window.realFetch = fetch;
        window.fetch = async (path, options) => {
          if (/^.v1.(shards|backup)/.test(path)) return Response.json({ code: 'not_ready' }, { status: 503 });
          const response = await realFetch(path, options);
          if (path !== '/v1/status') return response;
          const status = await response.json();
          return Response.json({ ...status, director: { ...status.director, rate: null, data: null } });
        }""")
    page.until("every tile shows its age", lambda: page.text("figures").count("as of") == 6)
    assert has_all_figures(), page.text("figures")

    page.driver.execute_script("window.fetch = realFetch")
    page.until("the figures are current again", lambda: "as of" not in page.text("figures"))


def ages_follow_the_clock_of_the_cluster(page: Page) -> None:
    """The browser's clock is three hours ahead."""
    now = "Date.now() - 3 * 3600_000"
    events = f"{{ events: [{{ kind: 'config', unix_ms: {now}, config_version: 1, message: 'a change' }}] }}"
    headers = f"{{ date: new Date({now}).toUTCString() }}"

    page.open("overview")
    with page.rewriting(f"Response.json(path.startsWith('/v1/events') ? {events} : body, {{ headers: {headers} }})"):
        page.shows_line("overview-events", r".*a change\s+\d+ s ago")


def overview_shows_limits_and_escapes_labels(page: Page) -> None:
    """Disks are nearly full, no commit is admitted, and a lock's label would reverse the rest of its line."""
    status = """{ ...body, director: { ...body.director, rate: { storages: [], per_second: 0 } },
        nodes: body.nodes.map((it) => ({
          ...it, resources: { ...it.resources, disk: { free_bytes: 5, total_bytes: 100 } },
        })) }"""
    locks = [{"name": "job", "holds": holds, "label": "web\N{RIGHT-TO-LEFT OVERRIDE}"} for holds in [True, False]]
    leases = json.dumps({"leases": [{"lock": lock, "age_seconds": 60, "remaining_seconds": 5} for lock in locks]})

    page.open("overview")
    with page.rewriting(f"path === '/v1/status' ? {status} : path.startsWith('/v1/leases') ? {leases} : body"):
        page.shows("attention", "node-1 uses 95% of its disk")
        page.shows_line("figures", "0/s")
        page.open("activity")
        page.shows("leases-content", r"holds the lock job web\xe2\x80\xae")


def cluster_without_users_may_be_closed(page: Page) -> None:
    page.open("configuration")
    with page.rewriting("path === '/v1/users' ? { users: [], require_credentials: true } : body"):
        page.shows("users-note", "Requests still need credentials")


def long_texts_wrap(page: Page, api: Api) -> None:
    """Each text is one word that is wider than the window. Only the keys are real; the rest is put into responses."""
    word = "w" * 120
    api.put({f"{word}/{word}".encode(): b"", f"{word}/{word}/1".encode(): b""})
    location = {"url": f"s3://bucket/{word}"}
    stages = [{"ms": 900, "description": word}]
    slow = {"key": word, "user": word, "outcome": "ok", "duration_ms": 900, "age_ms": 0, "stages": stages}
    finding = {"severity": "warning", "nodes": [f"{word}1"], "cause": word, "effect": word, "action": f"`{word}`"}
    replaced = {
        "/v1/slow_requests": {"requests": [{"operation": "put", "gateway": word, **slow}]},
        "/v1/status": {"findings": [finding] * 20},
        "/v1/events": {"events": [{"kind": "config", "unix_ms": 0, "config_version": 1, "message": word}]},
        "/v1/backup": {
            "continuous": {"settings": {"location": location}, "uploaded_bytes": 0, "snapshot_rows": None},
            "create": {"state": "done", "problems": [], "rows": 1, **location},
        },
        "/v1/users": {"users": [{"name": word, "grants": [{"permission": "read", "prefix": word}]}]},
    }
    elements = {
        "overview": ["attention", "overview-nodes", "overview-events"],
        "nodes": ["node-problems", "node-table", "node-charts", "node-list", "shards"],
        "keys": ["key-list", "space"],
        "activity": ["slow"],
        "events": ["timeline"],
        "configuration": ["backup", "users", "cluster"],
    }

    renamed = f"JSON.parse(JSON.stringify(body).replaceAll('node-', '{word}'))"
    with page.rewriting(f"{{ ...{renamed}, ...{json.dumps(replaced)}[path.split('?')[0]] }}"):
        for view, names in elements.items():
            page.open(view)
            if view == "keys":
                page.browse(f"{word}/")
                page.find("#space input").send_keys(f"{word}/", Keys.ENTER)
            for element in names:
                page.shows(element, word)
            for width in [400, 700, 1400]:
                page.fits(width)


def users(page: Page, api: Api, token: str) -> None:
    name = "Ann+ops@example.com"
    page.open("configuration")
    page.tab_to("token", "access").send_keys(token, Keys.ENTER)
    page.until("the users are shown", lambda: "None" in page.text("users-note"))
    page.open("keys")
    page.tab_to("system", "browse").send_keys(Keys.SPACE)
    page.press("parameters/")
    page.press(r"View \xff/system/parameters/logs")
    page.shows("write-title", "read-only")

    page.open("configuration")
    page.tab_to("name", "add-user").send_keys(name)
    page.tab_to("Add", "add-user").send_keys(Keys.ENTER)
    page.until("a token is told", lambda: "plinth-" in page.text("new-token"))
    page.until("the user is listed", lambda: "read all keys" in page.text("user-list"))
    page.picture("users")
    for accept in [False, True]:
        page.press(f"Remove {name}")
        assert "no longer be valid" in page.confirm(accept=accept)
    page.until("the user is gone", lambda: name not in page.text("user-list"))
    api.switch_authentication_off()


def missing_token_is_asked_for(page: Page, api: Api, token: str) -> None:
    """Closes the cluster by adding a user."""

    def has_focus() -> bool:
        return bool(page.driver.switch_to.active_element == page.find("#token"))

    def enter(text: str) -> None:
        assert has_focus(), "the token field lacks the focus"
        page.driver.switch_to.active_element.send_keys(text, Keys.ENTER)

    def is_refused() -> bool:
        page.browse("")
        return "has users" in page.text("browse-note")

    page.driver.execute_script("sessionStorage.clear()")
    page.open("configuration")
    page.driver.refresh()
    # An open cluster needs a token only for its users.
    page.press("Enter a token")
    assert has_focus() and not page.text("token-prompt")

    page.open("keys")
    user_token = api.post("/v1/users", name="reader", grants=[{"permission": "read"}])["token"]
    page.until("the gateway knows that there are users", is_refused)
    assert not has_focus(), "the prompt has taken the focus from a button"
    page.driver.refresh()
    page.shows("token-prompt", "This cluster needs a token")
    assert page.find("#token").location["y"] < 400, "the token field is not on the first screen"
    page.picture("token")
    enter("wrong")
    page.shows("token-prompt", "The token was not accepted")
    enter(user_token)
    page.shows("key-list", "page/")
    page.until("the prompt is gone", lambda: not page.text("token-prompt"))

    # A gateway that does not listen on loopback also refuses its state to a user.
    refusal = "Response.json({ code: 'forbidden', detail: 'refused' }, { status: 403 })"
    is_administrator = f"options.headers.get('authorization') === 'Bearer {token}'"
    with page.rewriting(f"path === '/v1/status' && !({is_administrator}) ? {refusal} : body"):
        page.shows("token-prompt", "Enter the administrator's token")
        assert (page.text("health"), page.text("problems")) == ("needs a token", "")
        enter(token)
        page.shows("health", "ready")
        assert not page.text("token-prompt") and page.find("footer #token").is_displayed()


def docs_open_with_keys(api: Api) -> None:
    """`/docs` follows the order of the document's tags. Rendering it would take several seconds."""
    with api.opener.open(f"{api.url}/openapi.json", timeout=PATIENCE_S) as response:
        assert json.load(response)["tags"][0]["name"] == "keys"


def main() -> None:
    url, token, pictures = sys.argv[1:]
    api = Api(url, token)
    holder = plant_lock(api)

    with browser() as driver:
        page = Page(driver, url, Path(pictures))
        every_view_fits(page)
        views_have_addresses(page)
        timeline_needs_no_token(page)
        check_keys(page, api)
        charts_begin_with_a_period_that_fits_the_history(page)
        nodes_have_figures_and_history(page)
        link_keeps_the_focus(page)
        bad_machines_are_found(page)

        # This enters the administrator's token.
        users(page, api, token)
        lock_is_listed_but_needs_no_attention(page, holder)
        watches_are_counted(page, api)
        hot_key_is_found(page, api)
        timeline_is_complete_with_a_token(page)
        superseded_finding_is_not_resolved(page)
        parameters_are_explained(page)
        timeline_is_readable_during_an_outage(page)
        nodes_are_listed_without_a_quorum(page)
        dead_gateway_leaves_nothing_that_looks_current(page)
        figures_outlast_a_stalled_recovery(page)
        ages_follow_the_clock_of_the_cluster(page)
        overview_shows_limits_and_escapes_labels(page)
        cluster_without_users_may_be_closed(page)
        long_texts_wrap(page, api)

        errors = [entry for entry in driver.get_log("browser") if entry["level"] == "SEVERE"]
        # Before there is a token, the page finds out that users, usage and events are the administrator's.
        # The conflicts above are refused on purpose.
        expected = "/v1/(users|usage|events).*status of 401|/v1/transactions .*status of 409"
        errors = [entry for entry in errors if not re.search(expected, entry["message"])]
        assert not errors, errors
        docs_open_with_keys(api)
        # This comes last, because it fills the browser's log with refusals.
        missing_token_is_asked_for(page, api, token)


if __name__ == "__main__":
    main()
