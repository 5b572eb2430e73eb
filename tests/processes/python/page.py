"""Uses the cluster's page in a real browser, by keyboard alone.

usage: page.py URL TOKEN DIRECTORY, of the administrator and for pictures

Whatever a user sees or does there is checked by what the page shows, as a user would.
"""

import re
import sys
from collections.abc import Callable
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException, TimeoutException
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait

PATIENCE_S = 30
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


class Page:
    def __init__(self, driver: webdriver.Chrome, url: str, pictures: Path) -> None:
        self.driver, self.url, self.pictures = driver, url, pictures
        driver.get(url)

    def until(self, what: str, holds: Callable[[], bool]) -> None:
        wait = WebDriverWait(self.driver, PATIENCE_S, ignored_exceptions=[StaleElementReferenceException])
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
    for width in [400, 1400]:
        for scheme in ["light", "dark"]:
            page.driver.execute_cdp_cmd(
                "Emulation.setDeviceMetricsOverride",
                {"width": width, "height": 1000, "deviceScaleFactor": 1, "mobile": width < 1000},
            )
            media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
            page.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
            wide = page.driver.execute_script("return document.documentElement.scrollWidth")
            assert wide <= width, f"at {width} pixels the page is {wide} wide"
            page.picture(f"{width}-{scheme}")


def keys(page: Page) -> None:
    page.tab_to("key", "write").send_keys("page/one")
    page.tab_to("value", "write").send_keys(MARKUP)
    page.tab_to("Write", "write").send_keys(Keys.ENTER)
    page.until("it is written", lambda: "Written" in page.text("write-note"))
    page.until("it is listed as text", lambda: MARKUP in page.text("key-list"))
    assert not page.driver.find_elements(By.CSS_SELECTOR, "#key-list img"), "a value is taken for markup"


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
          if (!path.includes('prefix=late')) return real(path, options);
          window.fetch = real;
          await new Promise((resolve) => { window.release = resolve; });
          // The timer fires once the page has handled the response.
          const json = async () => { setTimeout(() => { window.handled = true; }); return { items: [] }; };
          return { ok: true, json };
        };
    """)
    prefix = page.tab_to("prefix", "browse")
    prefix.send_keys("late", Keys.ENTER)
    run("document.getElementById('key-list').replaceChildren()")
    prefix.send_keys(Keys.BACKSPACE * len("late"), Keys.ENTER)
    page.until("the second listing is shown", lambda: MARKUP in page.text("key-list"))
    run("release()")
    page.until("the first response is handled", lambda: run("return window.handled"))
    assert MARKUP in page.text("key-list"), "an earlier listing has replaced the latest one"


def users(page: Page, token: str) -> None:
    page.tab_to("token", "access").send_keys(token, Keys.ENTER)
    page.until("the users are shown", lambda: "None" in page.text("users-note"))
    page.driver.execute_script("document.activeElement.blur(); window.scrollTo(0, 0)")
    page.tab_to("system", "browse").send_keys(Keys.SPACE)
    page.until("system keys are listed", lambda: "\\xff/system/parameters/logs" in page.text("key-list"))
    page.tab_to("name", "add-user").send_keys("reader")
    page.tab_to("Add", "add-user").send_keys(Keys.ENTER)
    page.until("a token is told", lambda: "plinth-" in page.text("new-token"))
    page.until("the user is listed", lambda: "read all keys" in page.text("user-list"))
    page.picture("users")
    page.driver.find_element(By.CSS_SELECTOR, "#user-list button").send_keys(Keys.ENTER)
    page.driver.switch_to.alert.accept()
    page.until("the user is gone", lambda: "reader" not in page.text("user-list"))


def main() -> None:
    url, token, pictures = sys.argv[1:]
    with browser() as driver:
        page = Page(driver, url, Path(pictures))
        look(page)
        link_keeps_the_focus(page)
        keys(page)
        late_listing_is_ignored(page)
        users(page, token)
        errors = [entry for entry in driver.get_log("browser") if entry["level"] == "SEVERE"]
        # Before there is a token, the page finds out that users are the administrator's.
        errors = [entry for entry in errors if not re.search("/v1/users .*status of 401", entry["message"])]
        assert not errors, errors


if __name__ == "__main__":
    main()
