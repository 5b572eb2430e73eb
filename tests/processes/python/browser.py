"""Drives the console in a real browser, and changes the cluster through its API meanwhile."""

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
        "--window-size=1400,1040",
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

    def switch_authentication_off(self) -> None:
        url, body = self.url + "/v1/authentication", b'{"enabled": false}'
        self.opener.open(urllib.request.Request(url, body, self.headers, method="PUT"), timeout=PATIENCE_S).close()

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

    def open(self, view: str) -> None:
        """Follows the link to a view by keyboard."""
        self.find(f"#views a[href='#/{view}']").send_keys(Keys.ENTER)
        self.until(f"{view} is shown", lambda: self.find(f"#{view}-view").is_displayed())

    def follow(self, element: str, text: str) -> None:
        """Clicks the link of the item that contains a text, as soon as there is one."""

        def click() -> bool:
            items = self.driver.find_elements(By.CSS_SELECTOR, f"#{element} li")
            links = [item.find_element(By.TAG_NAME, "a") for item in items if text in item.text]
            if links:
                links[0].click()
            return bool(links)

        self.until(f"{element} has a link for {text!r}", click)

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
        """Reloads the view with each response replaced by a JavaScript expression of its `path` and JSON `body`.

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
        self.driver.refresh()
        yield
        self.driver.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)
        self.driver.refresh()

    def find(self, selector: str) -> WebElement:
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def press(self, name: str) -> None:
        """Presses Enter on the button with this label or text, once there is one."""
        path = f"//button[@aria-label='{name}' or .='{name}']"

        def press_visible() -> bool:
            buttons = [button for button in self.driver.find_elements(By.XPATH, path) if button.is_displayed()]
            if buttons:
                buttons[0].send_keys(Keys.ENTER)
            return bool(buttons)

        self.until(f"there is a button {name}", press_visible)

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
        metrics = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 1000}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        wide = self.driver.execute_script("return document.documentElement.scrollWidth")
        assert wide <= width, f"at {width} pixels the page is {wide} wide"
        overflowing = self.driver.execute_script("""
            return [...document.querySelectorAll('.card, .item')]
              .filter((card) => card.scrollWidth > card.clientWidth).map((card) => card.textContent)
        """)
        assert not overflowing, f"at {width} pixels text sticks out of {overflowing}"

    def picture(self, name: str) -> None:
        assert self.driver.save_screenshot(str(self.pictures / f"{name}.png"))
