"""Checks that a cluster which is not the primary serves neither writes nor strict reads."""

import functools
import threading
import time

from harness import request, require, wait_for
from harness.background import beside
from harness.sites import MARKER, NO_RESPONSE, Site, is_refusal_of_standby

from . import contents

KEY = "refused"
RETRY_SECONDS = 0.02


def check_standby(site: Site) -> None:
    for port in site.gateway_ports:
        for response in request(port, "PUT", f"/v1/keys/{KEY}", "1"), request(port, "GET", f"/v1/keys/{MARKER}"):
            require(is_refusal_of_standby(response), f"{site.name} has not responded as a standby: {response}")
        require(request(port, "GET", "/primary").status == 503, f"/primary does not fail at {site.name}, a standby")


def restart_replaced(site: Site) -> tuple[int, float]:
    """Starts a primary that was replaced while it was down, and writes to each gateway from before its port opens.

    Returns the number of responses, and the seconds until every gateway has refused as a standby.
    """
    statuses: list[int] = []
    refusing: set[int] = set()

    def write(port: int, ending: threading.Event) -> None:
        while port not in refusing and not ending.wait(RETRY_SECONDS):
            try:
                response = request(port, "PUT", f"/v1/keys/{KEY}", "1")
            except NO_RESPONSE:
                continue
            require(response.status >= 300, f"{site.name} has accepted a write after it was replaced: {response}")
            statuses.append(response.status)
            if is_refusal_of_standby(response):
                refusing.add(port)

    began = time.monotonic()
    with beside(*(functools.partial(write, port) for port in site.gateway_ports)) as raise_errors:

        def all_refuse() -> bool:
            raise_errors()
            return len(refusing) == site.nodes

        site.start()
        wait_for(f"every gateway of {site.name} refuses writes as a standby", all_refuse)
    seconds = time.monotonic() - began

    # A request that has timed out may have been committed all the same.
    wait_for(f"{site.name} reports that it is replaced", lambda: site.standby()["state"] == "replaced", interval=0.25)
    require(not contents.read(site, {"prefix": KEY}), f"{site.name} has committed a write after it was replaced")
    return len(statuses), seconds
