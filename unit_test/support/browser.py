"""A headless Chromium that reaches only loopback addresses."""

import os
import shutil

import pytest

from unit_test.support.services import require


@pytest.fixture
def browser(monkeypatch):
    from selenium import webdriver

    require("" if shutil.which("chromedriver") else "chromium-driver")
    monkeypatch.setenv("no_proxy", "*")
    options = webdriver.ChromeOptions()
    flags = "headless disable-gpu disable-quic disable-dev-shm-usage no-first-run no-proxy-server"
    flags += " disable-background-networking disable-component-update disable-sync"
    for flag in flags.split() + ["no-sandbox"] * (os.getuid() == 0):  # it has none for root
        options.add_argument(f"--{flag}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*")
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as driver:
        yield driver
