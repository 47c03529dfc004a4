"""A headless Chromium that reaches only loopback addresses."""

import os
import shutil
import subprocess

import pytest

from unit_test.support.rpc import wait_until
from unit_test.support.services import require


@pytest.fixture
def browser(monkeypatch):
    with open_browser(monkeypatch) as driver:
        yield driver


def open_browser(monkeypatch, home=None):
    """Return a driver. It presents the personal certificate in `home` without asking."""
    from selenium import webdriver

    require("" if shutil.which("chromedriver") else "chromium-driver")
    monkeypatch.setenv("no_proxy", "*")
    options = webdriver.ChromeOptions()
    flags = "headless disable-gpu disable-quic disable-dev-shm-usage no-first-run no-proxy-server"
    flags += " disable-background-networking disable-component-update disable-sync"
    for flag in flags.split() + ["no-sandbox"] * (os.getuid() == 0):  # it has none for root
        options.add_argument(f"--{flag}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*")
    any_certificate = {"*,*": {"setting": {"filters": [{}]}}}
    exceptions = "profile.content_settings.exceptions.auto_select_certificate"
    options.add_experimental_option("prefs", {exceptions: any_certificate})
    environment = os.environ | {"HOME": str(home)} if home else None
    service = webdriver.ChromeService(shutil.which("chromedriver"), env=environment)
    return webdriver.Chrome(options, service)


def import_identity(folder, home):
    """Import a folder of `libevrpc keygen identity --browser` as the manual says.

    Chromium keeps its certificates in an NSS database; see "Linux Cert Management" in its docs.
    """
    require("" if shutil.which("pk12util") else "libnss3-tools")
    (store := home / ".pki/nssdb").mkdir(parents=True)
    for words in (
        ["certutil", "-N", "--empty-password"],
        ["certutil", "-A", "-n", "cluster", "-t", "C,,", "-i", f"{folder}/ca.pem"],
        ["pk12util", "-i", f"{folder}/browser.p12", "-w", f"{folder}/browser.password"],
    ):
        subprocess.run([*words, "-d", f"sql:{store}"], check=True, capture_output=True)


def text_of(browser, selector="body"):
    """Return the visible text of the first such element; empty if there is none."""
    script = "return document.querySelector(arguments[0])?.innerText ?? ''"
    return browser.execute_script(script, selector)


def click(browser, selector):
    """Click an element as soon as there is one. A live update cannot replace it meanwhile."""
    script = "const it = document.querySelector(arguments[0]); it?.click(); return !!it"
    wait_until(lambda: browser.execute_script(script, selector), what=selector)


def is_whole_at(browser, selector, width=480):
    """Return the text of each such element, and whether a window of this width shows all of it."""
    size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    script = """return [...document.querySelectorAll(arguments[0])].map(each => {
        const text = new Range();
        text.selectNodeContents(each);
        const {left, right, width} = text.getBoundingClientRect();
        return [each.innerText, width > 0 && left >= 0 && right <= innerWidth];
    })"""
    found = browser.execute_script(script, selector)
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    return found
