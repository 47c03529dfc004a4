"""A developer's day with the pages of `libevrpc dev`, in a browser."""

import os
import signal
import sys
import threading
from contextlib import ExitStack
from uuid import UUID

import pytest
from launch.process import HOST, Process

from libevrpc import RpcClient
from libevrpc.cli.main import main
from unit_test.support.browser import click, is_whole_at, text_of
from unit_test.support.pages import report
from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]
LIMIT_S = 90
"""Interpreters start, perhaps on a busy machine."""
USER = UUID("c0ffee00-0000-4000-8000-0000000abcde")

PRICES = """import os
import libevrpc

@libevrpc.service(name="shop.Prices")
class Prices:
    def of(self, count: int) -> float:
        return 1 / count

    def pid(self) -> int:
        return os.getpid()
"""
CARTS = """from uuid import UUID
import libevrpc

@libevrpc.service(key="user")
class Carts:
    def __init__(self):
        self._prices = libevrpc.RpcClient()

    def total(self, user: UUID) -> float:
        return self._prices.call("shop.Prices.of", 0)
"""


@pytest.fixture
def dev(tmp_path):
    """Give the center's address and a client, which keeps calling `Carts`."""

    def call():
        while not over.wait(0.1):
            client.future("Carts.total", str(USER), key=str(USER), timeout_s=2).exception()

    (folder := tmp_path / "shop").mkdir()
    (folder / "prices.py").write_text(PRICES)
    (folder / "carts.py").write_text(CARTS)
    words = "dev", "prices:Prices", "carts:Carts", "--listen", f"{HOST}:0"
    words = sys.executable, "-m", "libevrpc", *words
    process = Process(words, tmp_path / "log", around=["env", "-C", str(folder)])
    over = threading.Event()
    with ExitStack() as stack:
        process.start()
        stack.callback(process.end)
        target = process.first_line().split()[-1]
        client = stack.enter_context(RpcClient(target, timeout_s=LIMIT_S))
        (caller := threading.Thread(target=call)).start()
        stack.callback(caller.join)
        stack.callback(over.set)
        yield target.removeprefix("center://"), client


def test_in_a_browser(browser, dev, tmp_path):
    def shows(selector, text):
        wait_until(lambda: text in text_of(browser, selector), LIMIT_S, lambda: text_of(browser))

    center, client = dev
    browser.get(f"http://{center}/")
    line = "shop/prices.py:7"
    shows("#trouble", "mostly with ZeroDivisionError at")
    [(text, is_whole)] = is_whole_at(browser, "#trouble summary")
    assert (text.startswith("shop.Prices "), line in text, is_whole) == (True,) * 3
    assert "Seen by" not in text_of(browser, "#trouble")
    click(browser, "#trouble summary")
    shows("#trouble", "Seen by Carts")
    wait_until(lambda: text not in text_of(browser, "#trouble"))  # The counts have grown.
    assert "Seen by Carts" in text_of(browser, "#trouble")

    click(browser, "#trouble li > a[href$='#exceptions']")
    shows("#exceptions", f"Prices.of ({line})")
    cells = is_whole_at(browser, "#exceptions td, #failed_calls td")
    assert {"UNKNOWN"} <= {text for text, _ in cells}
    assert all(is_whole for _, is_whole in cells), cells
    click(browser, "nav [href=cluster]")
    shows("h1", "Cluster")

    # Rows move as the trouble ends, and the focus stays.
    browser.execute_script("document.querySelector('#services [href$=Prices]').focus()")
    (tmp_path / "shop/prices.py").write_text(PRICES + "def broken(\n")
    shows("#trouble", "shop.Prices is down: it cannot start at prices.py:11: SyntaxError")
    assert "STOPPED" not in text_of(browser, "#services")
    assert len(browser.find_elements("css selector", "#servers [href$=docs]")) == 1
    (tmp_path / "shop/prices.py").write_text(PRICES.replace("1 / count", "0.25"))
    shows("#trouble", "None at present")
    assert browser.switch_to.active_element.text == "shop.Prices"
    assert "stopped" in text_of(browser, "#map_history")

    browser.find_element("id", "key").send_keys(f"{USER.hex.upper()} \n")
    shows("#key_owners", str(USER))
    assert "Prices" not in text_of(browser, "#key_owners")
    click(browser, "#key_owners td a")
    shows("#hottest_keys", str(USER))
    click(browser, "#live")
    shows("#notice", "Live is off. This is the state at ")

    browser.get(f"http://{center}/service?name=shop.Prices")
    os.kill(pid := client.call("shop.Prices.pid"), signal.SIGSTOP)
    try:
        shows("#trouble", "is silent: it has not reported for")
        assert "SILENT" in text_of(browser, "#state")
        assert report(center, "/service?name=shop.Prices")["service"][0]["calls_per_s"] == 0
        assert main(["status", center, "--check", "--service", "Prices"]) == 1
        assert not browser.find_elements("css selector", "a[href^='//']")
    finally:
        os.kill(pid, signal.SIGCONT)
    shows("#state", "UP")
    browser.execute_script("history.replaceState(null, '', '?name=Gone')")
    shows("#notice", "answers with status 404: no such service")
