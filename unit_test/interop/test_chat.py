"""The sample `chat` keeps its promises, also in a browser and through a crash."""

import importlib
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from launch.process import ROOT, WAIT_S, Process, free_ports, wait_until

from libevrpc import testing
from unit_test.support.databases import run_sql

pytestmark = pytest.mark.live

MARKUP = "<b>hi</b>&amp;"
SERVE_LATER = """
import runpy, sys, time

ahead_ns, time_ns = int(sys.argv.pop(1)) * 10**9, time.time_ns
time.time_ns = lambda: time_ns() + ahead_ns
runpy.run_module("libevrpc", run_name="__main__")
"""
"""Runs `libevrpc` with a clock that is some seconds ahead, so that no test waits for a timer."""

LOSE_THE_NEXT_REPLY = """
const real = fetch;
window.fetch = async (...request) => {
  window.fetch = real;
  await real(...request);
  throw new TypeError("lost");
};
"""


@pytest.fixture
def chat(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(ROOT / "samples" / "chat")
    yield importlib.import_module("chat")
    del sys.modules["chat"]


def test_a_subscriber_resumes_within_the_bounded_history(chat, monkeypatch):
    monkeypatch.setattr(chat, "HISTORY_MAX", 3)
    with testing.serve(chat.Chat()) as served:
        proxy = served.client.proxy(chat.Chat, timeout_s=WAIT_S)

        def resume(seen):
            with closing(proxy.follow("lobby", "bob", seen)) as updates:
                return {each.text: each.number for each in next(updates).messages}

        for text in "abcdd":
            proxy.post("lobby", text, "ada", text)
        kept = resume(0)
        assert [[*kept], [*resume(kept["c"])], [*resume(kept["d"])]] == [[*"bcd"], ["d"], []]


def test_a_room_ends_once_it_is_empty_and_its_numbers_go_on_rising(chat, monkeypatch, tmp_path):
    monkeypatch.setattr(chat, "SILENCE_S", 0.05)
    database = str(tmp_path / "chat.db")
    with testing.serve(chat.Chat(), database=database) as served:
        proxy, seen = served.client.proxy(chat.Chat, timeout_s=WAIT_S), 0
        for text in "ab":
            with closing(proxy.follow("lobby", "bob", seen)) as updates:
                assert next(updates) == chat.Update([], ["bob"])
                proxy.post("lobby", text, "ada", text)
                [message] = next(updates).messages
                wait_until(
                    lambda: run_sql(database, "SELECT due FROM libevrpc_values") == [(None,)]
                )
            seen = message.number
            wait_until(lambda: not run_sql(database, "SELECT 1 FROM libevrpc_values"))


class Tab:
    """The browser's current tab, or a new one."""

    def __init__(self, browser, *, is_new=False):
        if is_new:
            browser.switch_to.new_window("tab")
        self._browser, self._handle = browser, browser.current_window_handle

    @property
    def browser(self):
        self._browser.switch_to.window(self._handle)
        return self._browser

    def find(self, selector):
        return self.browser.find_element("css selector", selector)

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map((e) => e.textContent)"
        return self.browser.execute_script(script, selector)

    def expect(self, selector, *texts):
        wait_until(
            lambda: self.texts(selector) == list(texts),
            what=lambda: f"{selector} shows {self.texts(selector)}, and not {texts}",
        )

    def join(self, address, name):
        self.browser.get(f"http://{address}/?room=lobby&name={name}")
        wait_until(lambda: name in self.texts("#people bdi"))

    def send(self, text):
        field = self.find("#text")
        field.send_keys(text + "\n")
        wait_until(lambda: not field.get_property("value"))


@pytest.mark.slow
def test_in_a_browser_through_a_crash(browser, chat, tmp_path):
    """Leaves a screenshot in its folder."""
    address, database = f"127.0.0.1:{free_ports(1)[0]}", str(tmp_path / "chat.db")
    settings = {"LIBEVRPC_SERVER_LISTEN": address, "LIBEVRPC_SERVER_DATABASE": database}

    def start(ahead_s):
        words = "-c", SERVE_LATER, str(ahead_s), "serve", "samples/chat/chat.py:make_server"
        server = Process([sys.executable, *words], tmp_path / "server.log", settings).start()
        stack.callback(server.kill)
        assert server.first_line() == f"listening on {address}"
        return server

    def expect_in_both(selector, *texts):
        ada.expect(selector, *texts)
        bob.expect(selector, *texts)

    with ExitStack() as stack:
        server = start(0)
        ada = Tab(browser)
        browser.get(f"http://{address}/")
        ada.find("[name=name]").send_keys("ada\n")
        wait_until(lambda: "name=ada" in browser.current_url)
        ada.expect("#people bdi", "ada")
        browser.execute_script(LOSE_THE_NEXT_REPLY)
        ada.send(MARKUP)
        ada.find("#delay [value='3600']").click()
        ada.send("tea")
        bob = Tab(browser, is_new=True)
        bob.join(address, "<i>bob")
        lines = [f"ada {MARKUP}", "ada tea"]
        expect_in_both("#messages p", *lines)

        # Bob is listed once, and stays when one of his two tabs leaves.
        other = Tab(browser, is_new=True)
        other.join(address, "<i>bob")
        other.expect("#people bdi", "<i>bob", "ada")
        other.join(address, "cyd")
        other.join(address, "dan")
        expect_in_both("#people bdi", "<i>bob", "ada", "dan")

        # No server sees Dan leave, and no tab sees Eve post.
        server.kill()
        other.browser.close()
        expect_in_both("#connection", "Reconnecting…")
        with testing.serve(chat.Chat(), database=database) as served:
            proxy = served.client.proxy(chat.Chat, timeout_s=WAIT_S)
            proxy.post("lobby", "1", "eve", "meanwhile")
        server = start(2 * 3600)
        lines += ["eve meanwhile", "Reminder from ada: tea"]
        expect_in_both("#messages p", *lines)
        expect_in_both("#people bdi", "<i>bob", "ada")
        bob.send("back")
        expect_in_both("#messages p", *lines, "<i>bob back")
        browser.save_screenshot(tmp_path / "chat.png")
    assert "Traceback" not in server.log.read_text()
