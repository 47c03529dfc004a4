"""Incidents in a real cluster, as an operator sees them."""

import json
from contextlib import ExitStack

import pytest
from launch.centers import CenterCluster

from libevrpc.cli.main import main
from unit_test.center.chain import TOKEN, Chain, first_trouble, place_of
from unit_test.support.browser import is_whole_at
from unit_test.support.pages import report, samples
from unit_test.support.rpc import wait_until

LIMIT_S = 30
# The slow hop lets its calls expire. A server that is only several times slower than usual does not
# stand out on a busy machine, so test_incidents.py tests that in virtual time.
INCIDENTS = "deadlock", "blocked_loop", "late_hop", "stale_token", "canary", "overload"


def await_status_of_deadlock(address, stuck, capsys):
    """Wait until `status` names the stuck server, and links to its running calls."""

    def status(*options):
        return main(["status", address, *options]), capsys.readouterr().out

    def names_stuck_server():
        code, text = status()
        return code == 0 and f"TROUBLE deadlock.Stock at {stuck} is stuck" in text

    def link():
        code, text = status("--check", "--json")
        return code == 0 and first_trouble(json.loads(text), "deadlock.")[1]

    # All servers share this process, so on a busy machine they drop out of the map at times.
    wait_until(names_stuck_server, LIMIT_S, status)
    wait_until(lambda: link() == f"http://{stuck}/rpcz#running_calls", LIMIT_S, status)


@pytest.mark.live
@pytest.mark.slow
def test_six_incidents_in_a_browser(browser, tmp_path, capsys):
    """Leaves a screenshot in its folder."""
    from selenium.common import WebDriverException
    from selenium.webdriver.support.wait import WebDriverWait

    # A live update may replace an element while it is used.
    patiently = WebDriverWait(browser, LIMIT_S, 0.1, [WebDriverException]).until
    with CenterCluster(tmp_path) as cluster, ExitStack() as stack:
        target, address = cluster.target(), cluster.address(1)
        chains = {
            name: stack.enter_context(Chain(tmp_path, target, lambda _: target, f"{name}."))
            for name in INCIDENTS
        }
        groups = (each for chain in chains.values() for each in chain.servers.values())
        cluster.await_servers(*(server.address for group in groups for server in group))
        for chain in chains.values():
            chain.shop()

        def counted_calls():
            rows = report(address, "/service?name=overload.Stock")["recent_calls"]
            return min(each["calls"] or 0 for each in rows)

        wait_until(lambda: counted_calls() > 30, 3 * LIMIT_S)  # Overload is a rise from this rate.
        guilty = {name: getattr(chain, name)() for name, chain in chains.items()}

        def named():
            page = report(address, "/cluster")
            return {name: first_trouble(page, f"{name}.")[0] for name in chains}

        wait_until(lambda: named() == guilty, LIMIT_S, lambda: f"{named()}, not {guilty}")
        assert samples(address)["center_service_faults_per_second", "canary.Stock"] > 0
        for name in ("overload", "late_hop", "stale_token"):
            chains[name].over.set()  # Their calls would slow down the steps below.

        await_status_of_deadlock(address, guilty["deadlock"][1], capsys)

        browser.execute_cdp_cmd("Network.enable", {})
        headers = {"Authorization": f"Bearer {TOKEN}"}
        browser.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": headers})
        for name, comment in (("deadlock", "the deadlock"), ("blocked_loop", "the blocked loop")):
            browser.get(f"http://{address}/")
            assert "canary.Orders" in browser.find_element("css selector", "#service_map svg").text
            size = {"width": 1200, "height": 1000, "deviceScaleFactor": 1, "mobile": False}
            browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
            browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
            browser.save_screenshot(tmp_path / "cluster.png")
            lines = is_whole_at(browser, "#trouble summary")
            assert len(lines) >= 3
            assert all(len(text) <= 120 and is_whole for text, is_whole in lines), lines
            link = "css selector", f"[data-key='{name}.Stock stuck'] > a"
            patiently(lambda _, link=link: [browser.find_element(*link).click()])
            place = place_of(comment)
            patiently(
                lambda _, place=place: place in browser.find_element("id", "running_calls").text
            )
