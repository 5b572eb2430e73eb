"""Uses the cluster's page in a real browser, by keyboard alone.

usage: page.py URL TOKEN DIRECTORY, of the administrator and for pictures

Whatever a user sees or does there is checked by what the page shows, as a user would. The API stands in for a
colleague who changes keys meanwhile, and shows which bytes the page has stored.
"""

import json
import re
import sys
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException, TimeoutException
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.expected_conditions import alert_is_present
from selenium.webdriver.support.ui import WebDriverWait

PATIENCE_S = 30
POLL_S = 0.02
# Text that would be an element if it were taken for markup.
MARKUP = "<img src=x onerror=alert(1)>"


def browser() -> webdriver.Chrome:
    options = webdriver.ChromeOptions()
    for argument in [
        "--headless=new",
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--disable-background-networking",
        "--disable-component-update",
        "--window-size=1400,1000",
    ]:
        options.add_argument(argument)
    return webdriver.Chrome(options=options, service=webdriver.ChromeService("/usr/bin/chromedriver"))


def encoded(data: bytes) -> dict[str, str]:
    return {"b64": b64encode(data).decode()}


class Api:
    def __init__(self, url: str, token: str) -> None:
        self.url, self.headers = url, {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def post(self, path: str, **body: object) -> Any:
        request = urllib.request.Request(self.url + path, json.dumps(body).encode(), self.headers)
        with self.opener.open(request, timeout=PATIENCE_S) as response:
            return json.load(response)

    def put(self, items: dict[bytes, bytes], **lease: str) -> str:
        """Returns the version of the commit."""
        mutations = [{"set": {"key": encoded(key), "value": encoded(value), **lease}} for key, value in items.items()]
        return str(self.post("/v1/transactions", mutations=mutations)["version"])

    def item(self, key: bytes) -> Any:
        return self.post("/v1/transactions", reads=[{"key": encoded(key)}])["reads"][0]

    def get(self, key: bytes) -> bytes | None:
        value = self.item(key).get("value")
        return None if value is None else value.encode() if isinstance(value, str) else b64decode(value["b64"])


class Page:
    def __init__(self, driver: webdriver.Chrome, url: str, pictures: Path) -> None:
        self.driver, self.url, self.pictures = driver, url, pictures
        driver.get(url)

    def until(self, what: str, holds: Callable[[], bool]) -> None:
        wait = WebDriverWait(self.driver, PATIENCE_S, POLL_S, [StaleElementReferenceException])
        try:
            wait.until(lambda _: holds(), what)
        except TimeoutException:
            shown = self.driver.find_element(By.TAG_NAME, "body").text
            print(shown[:2000], self.driver.get_log("browser"), file=sys.stderr)
            raise

    def text(self, element: str) -> str:
        return self.driver.find_element(By.ID, element).text

    def tab_to(self, name: str, form: str) -> WebElement:
        """Presses Tab until a field or button has the focus, and sees that the focus shows."""
        # One script reads the focus, because a refresh of the page may replace the focused link between two calls.
        focus = "const it = document.activeElement; return `${it.closest('form')?.id} ${it.name || it.textContent}`"
        for _ in range(200):
            if self.driver.execute_script(focus) == f"{form} {name}":
                element = self.driver.switch_to.active_element
                outline = element.value_of_css_property("outline-style")
                assert outline != "none", f"nothing shows that {name} of {form} has the focus"
                return element
            # WebDriver refuses to send keys to some elements that take the focus, so press the key in the window.
            ActionChains(self.driver).send_keys(Keys.TAB).perform()
        raise AssertionError(f"Tab does not reach {name} of {form}")

    def shows(self, element: str, text: str) -> None:
        self.until(f"{element} shows {text!r}", lambda: text in self.text(element))

    def shows_line(self, element: str, pattern: str) -> None:
        line = re.compile(f"^{pattern}$", re.MULTILINE)
        self.until(f"{element} has the line {pattern!r}", lambda: bool(line.search(self.text(element))))

    @contextmanager
    def rewriting(self, expression: str) -> Iterator[None]:
        """Reloads the page with each response replaced by a JavaScript expression of its `path` and JSON `body`.

        The expression yields another body, or a whole `Response`.
        """
        source = f"""{{
            const real = window.fetch;
            window.fetch = async (path, options) => {{
              const response = await real(path, options);
              if (!response.ok) return response;
              const body = await response.json();
              const result = {expression};
              return result instanceof Response ? result : Response.json(result);
            }};
        }}"""
        script = self.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": source})
        self.driver.get(self.url)
        yield
        self.driver.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)
        self.driver.get(self.url)

    def find(self, selector: str) -> WebElement:
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def press(self, name: str) -> None:
        """Presses Enter on the button with this label or text, once there is one."""
        path = f"//button[@aria-label='{name}' or .='{name}']"
        self.until(f"there is a button {name}", lambda: bool(self.driver.find_elements(By.XPATH, path)))
        self.driver.find_element(By.XPATH, path).send_keys(Keys.ENTER)

    def confirm(self, *, accept: bool) -> str:
        """Responds to the page's question, and returns it."""
        alert = WebDriverWait(self.driver, PATIENCE_S, POLL_S).until(alert_is_present())
        question = str(alert.text)
        (alert.accept if accept else alert.dismiss)()
        return question

    def browse(self, prefix: str, search: str = "") -> None:
        self.driver.execute_script(
            "const { prefix, search } = document.forms.browse; [prefix.value, search.value] = arguments", prefix, search
        )
        self.press("List")
        self.until("the listing is complete", lambda: self.text("browse-note") != "Listing…")

    def names(self) -> list[str]:
        script = "return [...document.querySelectorAll('#key-list th')].map((cell) => cell.textContent)"
        return list(self.driver.execute_script(script))

    def edit(self, key: str, appended: str) -> None:
        """Opens a key and types at the end of its value."""
        self.press(f"Edit {key}")
        self.until(f"{key} is open", lambda: self.find("#write [name=key]").get_property("value") == key)
        self.driver.switch_to.active_element.send_keys(appended)

    def fits(self, width: int) -> None:
        """Resizes the window, and checks that nothing sticks out of the page or out of a card."""
        metrics = {"width": width, "height": 1000, "deviceScaleFactor": 1, "mobile": width < 1000}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        wide = self.driver.execute_script("return document.documentElement.scrollWidth")
        assert wide <= width, f"at {width} pixels the page is {wide} wide"
        overflowing = self.driver.execute_script("""
            return [...document.querySelectorAll('.figure, .node, .finding')]
              .filter((card) => card.scrollWidth > card.clientWidth).map((card) => card.textContent)
        """)
        assert not overflowing, f"at {width} pixels text sticks out of {overflowing}"

    def picture(self, name: str) -> None:
        assert self.driver.save_screenshot(str(self.pictures / f"{name}.png"))


def look(page: Page) -> None:
    """At the widths of a telephone and of a desk, light and dark."""
    page.until("the cluster is ready", lambda: page.text("health") == "ready")
    page.until("three nodes are up", lambda: page.text("node-list").count("up") >= 3)
    page.until("a recovery is linked to its trace", lambda: "trace" in page.text("recovery-list"))
    page.until("the phases have a legend", lambda: "system transaction" in page.text("phase-legend"))
    page.until("all gateways are charted", lambda: "3 gateways" in page.text("load-note"))
    page.until("spare services are marked", lambda: "standby" in page.text("node-list"))
    page.shows("shard-details", "from the start")
    for width in [400, 1400]:
        for scheme in ["light", "dark"]:
            media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
            page.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
            page.fits(width)
            strip = page.driver.execute_script("return document.querySelector('.shard-strip').clientWidth")
            assert strip > 0.6 * width, f"at {width} pixels the shard map is {strip} wide"
            page.picture(f"{width}-{scheme}")


def keys(page: Page) -> None:
    page.tab_to("key", "write").send_keys("page/one")
    page.tab_to("value", "write").send_keys(MARKUP)
    page.tab_to("write", "write").send_keys(Keys.ENTER)
    page.until("it is written", lambda: "Written" in page.text("write-note"))
    page.shows("folders", "page/")
    # The same name again is not a new key, and the page shows the value that a write would replace.
    page.find("#write [name=key]").send_keys("page/one", Keys.ENTER)
    page.shows("write-note", f"the key exists. Its value is now:\n{MARKUP}")
    assert not page.driver.find_elements(By.CSS_SELECTOR, "#keys img"), "a value is taken for markup"


def edits_keep_every_byte(page: Page, api: Api) -> None:
    # The key, its name on the page, its value, and the bytes that typing a line break and "z" must add.
    cases = [
        (b".", ".", b"one\r\ntwo", b"\r\nz"),
        (b"..", "..", b"mixed\r\nline\nends\r", b"\nz"),
        (b"line\nbreak", r"line\x0abreak", "\ufeffmarked é \\x41".encode(), b"\nz"),
        (b"%41?#+ \\\xfe", r"%41?#+ \\\xfe", bytes(range(256)), b"\nz"),
        (MARKUP.encode(), MARKUP, b"long " * 1000, b"\nz"),
    ]
    api.put({key: value for key, _, value, _ in cases})
    page.browse("")
    for key, name, value, added in cases:
        page.edit(name, "\nz")
        page.press("Write")
        page.shows("write-note", "Written")
        assert api.get(key) == value + added, key
    assert not page.driver.find_elements(By.CSS_SELECTOR, "#keys img"), "a key is taken for markup"


def changes_are_conditional(page: Page, api: Api) -> None:
    lease = api.post("/v1/leases", ttl="10m")["lease"]
    version = api.put({b"app/session": b"first", b"app/sibling": b""}, lease=lease)
    page.browse("app/")
    assert re.search(f"session 5 B {version} 10m", page.text("key-list")), page.text("key-list")

    page.edit("app/session", "!")
    api.put({b"app/session": b"from a colleague", b"app/sibling": b"changed"}, lease=lease)
    page.press("Write")
    page.shows("write-note", "has changed since you opened it. Its value is now:\nfrom a colleague")
    assert api.get(b"app/session") == b"from a colleague"
    page.press("Replace that value")
    page.shows("write-note", "Written")
    assert api.get(b"app/session") == b"first!"
    assert api.item(b"app/session")["lease_hash"] == api.item(b"app/sibling")["lease_hash"], "the lease is lost"

    page.press("Remove app/sibling")
    page.confirm(accept=True)
    page.shows("browse-note", "Not removed")
    assert api.get(b"app/sibling") == b"changed"
    page.shows("key-list", "sibling 7 B")
    page.press("Remove app/sibling")
    page.confirm(accept=True)
    page.until("the key is removed", lambda: page.names() == ["session"])
    assert api.get(b"app/sibling") is None


def folders_are_skipped_and_searched(page: Page, api: Api) -> None:
    leaves = [f"key-{number:02}" for number in range(60)]
    api.put({f"tree/{name}".encode(): b"" for name in ["big0", *leaves, *(f"big/{it}" for it in range(1000))]})
    page.driver.execute_script("performance.clearResourceTimings()")
    page.browse("tree/")
    urls = page.driver.execute_script("return performance.getEntriesByType('resource').map((it) => it.name)")
    listings = [url for url in urls if "from=tree/" in url]
    assert 1 <= len(listings) <= 3 and all("keys_only=true" in url for url in listings), listings
    page.press("More")
    page.until("every name is listed once", lambda: page.names() == ["big/", "big0", *leaves])
    page.press("big/")
    page.until("the folder is open", lambda: page.names()[:3] == ["0", "1", "10"])
    page.browse("tree/", "G/999")
    assert page.names() == ["big/999"]


def folders_come_first(page: Page, api: Api) -> None:
    """Tuples sort before all text, and here they fill more than a page."""
    tuples = [b"\x02row\x00\x15" + bytes([number]) for number in range(ord("a"), ord("z") + 1)]
    tuples += [b"\x16\x01" + bytes([number]) for number in range(0x80, 0xA8)]
    names = ["".join(chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}" for byte in key) for key in tuples]
    # The integer 47 is encoded with a slash, which makes a folder.
    api.put({b"mixed/" + name: b"" for name in [*tuples, b"\x16\x02/", b"", b"b/1", b"z/1"]})
    api.put({b"mixed/a": b"", b"mixed/" + tuples[0]: b""}, lease=api.post("/v1/leases", ttl="10m")["lease"])
    page.browse("mixed/")
    assert page.names() == ["b/", "z/", "mixed/", "a", *names[:46]], page.names()
    assert page.text("key-list").count("10m") == 2, page.text("key-list")
    page.press("More")
    page.shows("browse-note", "Added 1 folder above the keys.")
    assert page.names() == ["b/", "z/", r"\x16\x02/", "mixed/", "a", *names], page.names()
    assert not page.find("#more").is_displayed()


def questions_are_answered(page: Page, api: Api) -> None:
    """Plants a hot key, a large folder and a held lock, all named with markup. Needs the administrator's token."""
    api.put({f"bulk/{MARKUP}/{number}".encode(): b"x" * 50_000 for number in range(20)})
    page.press("Measure")
    page.press("Show space for bulk/")
    page.shows_line("space-content", rf"bulk/{re.escape(MARKUP)}/\s+1.0 MB 20")

    for _ in range(100):
        api.put({f"busy/{MARKUP}".encode(): b""})
    page.find("#hot [name=prefix]").send_keys("busy/", Keys.ENTER)
    page.shows("hot-content", f"busy/{MARKUP}")

    lease = api.post("/v1/leases", ttl="10m")["lease"]
    api.put({f"jobs/{MARKUP}".encode(): b"", f"jobs/{MARKUP}/plinth-lock-1".encode(): b"web-1 pid 42"}, lease=lease)
    page.find("#leases [name=lock]").send_keys(f"jobs/{MARKUP}", Keys.ENTER)
    for text in [f"holds the lock jobs/{MARKUP}", "web-1 pid 42", "(administrator)", "10 min", lease]:
        page.shows("leases-content", text)

    page.find("#events select").send_keys("config")
    page.shows_line("events-content", r".*Ann\+ops@example.com.* by .*")
    assert not page.driver.find_elements(By.CSS_SELECTOR, "main img"), "a key is taken for markup"
    for width in [400, 1400]:
        page.fits(width)


def trace_is_apart_from_the_cause(page: Page) -> None:
    """The trace is a link if the gateway knows a trace UI, and otherwise an id."""
    for settings, trace in [("{}", "trace [0-9a-f]{32}"), ("{ traces: '/jaeger' }", "trace")]:
        with page.rewriting(f"path === '/page/settings.json' ? {settings} : body"):
            page.shows_line("recovery-list", trace)


def long_texts_wrap(page: Page, api: Api) -> None:
    """Each text is one word that is wider than the window. Only the keys are real; the rest is put into responses."""
    word = "w" * 120
    api.put({f"{word}/{word}".encode(): b"", f"{word}/{word}/1".encode(): b""})
    recovery = {"epoch": 1, "duration_ms": 1, "started_unix_ms": 0, "phases": [], "cause": word}
    location = {"url": f"s3://bucket/{word}"}
    stages = [{"ms": 900, "description": word}]
    slow = {"key": word, "user": word, "outcome": "ok", "duration_ms": 900, "age_ms": 0, "stages": stages}
    replaced = {
        "/v1/slow_requests?limit=10": {"requests": [{"operation": "put", "gateway": word, **slow}]},
        "/v1/status": {"findings": [{"severity": "warning", "cause": word, "effect": word, "action": f"`{word}`"}]},
        "/v1/recoveries": {
            "recoveries": [{**recovery, "changes": [{"config_version": 1, "unix_ms": 0, "what": word}]}]
        },
        "/v1/backup": {
            "continuous": {"settings": {"location": location}, "uploaded_bytes": 0, "snapshot_rows": None},
            "create": {"state": "done", "problems": [], "rows": 1, **location},
        },
        "/v1/users": {"users": [{"name": word, "grants": [{"permission": "read", "prefix": word}]}]},
    }
    renamed = f"JSON.parse(JSON.stringify(body).replaceAll('node-', '{word}'))"
    with page.rewriting(f"{{ ...{renamed}, ...{json.dumps(replaced)}[path] }}"):
        page.browse(f"{word}/")
        for element in ["problems", "nodes", "shards", "recoveries", "backup", "changes", "key-list", "users"]:
            page.shows(element, word)
        page.shows("source", word)
        page.shows("slow", f"put {word}")
        for width in [400, 700, 1400]:
            page.fits(width)


def link_keeps_the_focus(page: Page) -> None:
    """The list of recoveries is redrawn every two seconds, also while a keyboard user is on one of its links."""
    run = page.driver.execute_script
    run("window.link = document.querySelector('#recovery-list a'); link.focus()")
    page.until("the list is redrawn", lambda: not run("return link.isConnected"))
    assert run("return document.activeElement.href === link.href"), "a refresh has moved the focus"


def late_listing_is_ignored(page: Page) -> None:
    """The response to an earlier listing arrives after the response to the next one."""
    run = page.driver.execute_script
    run("""
        const real = window.fetch;
        window.fetch = async (path, options) => {
          if (!path.includes('from=late')) return real(path, options);
          window.fetch = real;
          await new Promise((resolve) => { window.release = resolve; });
          // The timer fires once the page has handled the response.
          const json = async () => { setTimeout(() => { window.handled = true; }); return { keys: [] }; };
          return { ok: true, json };
        };
    """)
    prefix = page.tab_to("prefix", "browse")
    prefix.clear()
    prefix.send_keys("late", Keys.ENTER)
    run("document.getElementById('key-list').replaceChildren()")
    prefix.send_keys(Keys.BACKSPACE * len("late"), Keys.ENTER)
    page.until("the second listing is shown", lambda: "page/" in page.text("key-list"))
    run("release()")
    page.until("the first response is handled", lambda: run("return window.handled"))
    assert "page/" in page.text("key-list"), "an earlier listing has replaced the latest one"


def users(page: Page, token: str) -> None:
    name = "Ann+ops@example.com"
    page.tab_to("token", "access").send_keys(token, Keys.ENTER)
    page.until("the users are shown", lambda: "None" in page.text("users-note"))
    page.driver.execute_script("document.activeElement.blur(); window.scrollTo(0, 0)")
    page.tab_to("system", "browse").send_keys(Keys.SPACE)
    page.press("parameters/")
    page.press(r"View \xff/system/parameters/logs")
    page.shows("write-title", "read-only")
    page.tab_to("name", "add-user").send_keys(name)
    page.tab_to("Add", "add-user").send_keys(Keys.ENTER)
    page.until("a token is told", lambda: "plinth-" in page.text("new-token"))
    page.until("the user is listed", lambda: "read all keys" in page.text("user-list"))
    page.picture("users")
    for accept in [False, True]:
        page.press(f"Remove {name}")
        assert "OPENS THE CLUSTER" in page.confirm(accept=accept)
    page.until("the user is gone", lambda: name not in page.text("user-list"))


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
    page.driver.get(page.url)
    # An open cluster needs a token only for its users.
    page.press("Enter a token")
    assert has_focus() and not page.text("token-prompt")

    user_token = api.post("/v1/users", name="reader", grants=[{"permission": "read"}])["token"]
    page.until("the gateway knows that there are users", is_refused)
    assert not has_focus(), "the prompt has taken the focus from a button"
    page.driver.get(page.url)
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
    with browser() as driver:
        page = Page(driver, url, Path(pictures))
        look(page)
        link_keeps_the_focus(page)
        keys(page)
        late_listing_is_ignored(page)
        api = Api(url, token)
        edits_keep_every_byte(page, api)
        changes_are_conditional(page, api)
        folders_are_skipped_and_searched(page, api)
        folders_come_first(page, api)
        users(page, token)
        questions_are_answered(page, api)
        trace_is_apart_from_the_cause(page)
        long_texts_wrap(page, api)
        errors = [entry for entry in driver.get_log("browser") if entry["level"] == "SEVERE"]
        # Before there is a token, the page finds out that users and events are the administrator's.
        # The conflicts above are refused on purpose.
        expected = "/v1/(users|events).*status of 401|/v1/transactions .*status of 409"
        errors = [entry for entry in errors if not re.search(expected, entry["message"])]
        assert not errors, errors
        docs_open_with_keys(api)
        # This comes last, because it fills the browser's log with refusals.
        missing_token_is_asked_for(page, api, token)


if __name__ == "__main__":
    main()
