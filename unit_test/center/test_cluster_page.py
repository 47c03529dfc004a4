"""The page and the metrics of a center, for programs and in a browser."""

from contextlib import ExitStack

import pytest
from launch.centers import CenterCluster
from launch.process import free_ports

from center.embed import CenterNode
from libevrpc import RpcClient
from libevrpc.server.server import parts_of
from unit_test.center.test_services import start_server
from unit_test.support.pages import get, report, samples
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live


class Stock:
    def owner(self):
        return self.address


def serve_two(rpc_serve, target):
    for stock in (Stock(), Stock()):
        served = rpc_serve(stock, registry=target, admins="*")
        stock.address = served.address
        yield served


def test_the_page_agrees_with_the_cluster(rpc_serve, tmp_path):
    peer_port, port = free_ports(2)
    (tmp_path / "list").write_text(f"1 127.0.0.1 {peer_port} {port}\n")
    address = f"127.0.0.1:{port}"
    with (
        CenterNode(1, tmp_path / "list", data_dir=tmp_path / "data"),
        RpcClient(f"center://{address}") as client,
    ):
        first, second = serve_two(rpc_serve, f"center://{address}")
        wait_until(lambda: len({client.call("Stock.owner", key=str(n)) for n in range(200)}) == 2)
        for key in {client.call("Stock.owner", key=str(n)): str(n) for n in range(200)}.values():
            wait_until(
                lambda key=key: (
                    report(address, f"/service?name=Stock&key={key}")["key_owners"][0]["owner"]
                    == client.call("Stock.owner", key=key)
                )
            )
        wait_until(lambda: samples(address)["center_servers", "UP"] == 2)
        found = samples(address)
        assert found["center_state", "LEADING"] == found[("center_members_live",)] == 1
        assert get(address, "/health/ready") == (200, "leading")
        assert get(address, "/docs")[0] == 404
        first.server.announce(tags="new")
        wait_until(lambda: first.address in get(address, "/?filter=new")[1])
        second.server.stop()
        wait_until(lambda: f"{second.address} stopped" in get(address, "/", Accept="text/html")[1])
        wait_until(lambda: [e["service"] for e in report(address, "/")["clients"]] == ["Stock"])
        page = report(address, "/cluster")
        assert any(each["keys_moved"] for each in page["map_history"])
        assert page["elections"][0]["this_center"] == "LEADING"
        first.server.stop()


def center_of(served):
    return parts_of(served.server).membership.standing().center


def look(browser, tmp_path, name):
    colours = set()
    for scheme, width in (("dark", 375), ("light", 1200)):
        size = {"width": width, "height": 1250, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        assert browser.execute_script("return document.documentElement.scrollWidth") <= width
        colours.add(browser.find_element("tag name", "body").value_of_css_property("color"))
        browser.execute_script("scrollTo(0, 0)")
        browser.save_screenshot(tmp_path / f"{name}-{scheme}.png")
    assert len(colours) == 2


@pytest.mark.slow
def test_in_a_browser(browser, rpc_serve, tmp_path):
    """Leaves screenshots in its folder."""

    from selenium.common import WebDriverException
    from selenium.webdriver.support.wait import WebDriverWait

    # A live update or the next page may replace an element while it is used.
    patiently = WebDriverWait(browser, WAIT_S, 0.1, [WebDriverException]).until

    def text(name):
        script = f"return [document.getElementById('{name}').innerText]"
        return patiently(lambda _: browser.execute_script(script))[0]

    def press(keys, *where):
        patiently(lambda _: [browser.find_element(*where).send_keys(keys)])

    def click(link):
        press("\n", "link text", link)

    with CenterCluster(tmp_path) as cluster, ExitStack() as stack:
        servers = list(serve_two(rpc_serve, cluster.target()))
        for each in servers:
            stack.callback(each.server.stop)
        cluster.await_servers(*(each.address for each in servers))
        stack.enter_context(RpcClient(cluster.target())).call("Stock.owner")
        browser.get(f"http://{cluster.address(1)}/")
        leader = int(patiently(lambda _: text("leader").strip("-")))
        follower = leader % 3 + 1
        click(cluster.address(follower))
        wait_until(lambda: browser.current_url.endswith("/cluster"))
        wait_until(lambda: "Stock" in text("services"))
        press("typing", "id", "filter")
        cluster.kill(leader)
        wait_until(
            lambda: text("leader") not in ("-", str(leader)) and "UNREACH" in text("centers")
        )
        assert browser.switch_to.active_element.get_property("value") == "typing"
        browser.switch_to.active_element.clear()
        look(browser, tmp_path, "cluster")
        assert browser.get_log("browser") == []
        wait_until(lambda: "election" in text("map_history"))
        click("Stock")
        wait_until(lambda: "service?name=" in browser.current_url)
        press("user 42\n", "id", "key")
        wait_until(lambda: "'user 42'" in text("key_owners"))
        click("docs")
        wait_until(lambda: browser.current_url.endswith("/docs"))
        wait_until(lambda: all(center_of(each) != cluster.address(leader) for each in servers))
        click("cluster")
        wait_until(lambda: "Stock" in text("services"))
        click(servers[0].address)
        wait_until(lambda: "Stock/owner" in text("methods"))
        servers[0].client.future("<img src=x>.y").exception()
        click("connections")
        wait_until(lambda: "prpc" in text("connections"))
        click("rpcz")
        wait_until(lambda: "<img src=x>" in text("failed_calls"))
        servers[0].server.stop()
        wait_until(lambda: "does not answer" in text("notice"))
        look(browser, tmp_path, "rpcz")


@pytest.mark.slow
def test_services_in_a_browser(browser, tmp_path):
    """Leaves screenshots in its folder."""

    def read(script):
        return browser.execute_script(f"return {script}")

    def red():
        return read("[...document.querySelectorAll('#services .alarm a')].map(a => a.innerText)")

    with CenterCluster(tmp_path) as cluster, RpcClient(cluster.target()) as client:
        for settings in ({}, {"weight": 2, "adapt_weight": False}, {"share_percent": 5}):
            start_server(cluster, "shop.Stock", **settings)
        lost = start_server(cluster, "shop.Billing")
        browser.get(f"http://{cluster.address(2)}/")
        wait_until(lambda: "shop.Billing" in read("document.body.innerText"))
        assert red() == []

        def charted():
            client.call("shop.Stock.owner")
            lines = "[...document.querySelectorAll('#services polyline')]"
            return any(each > 3 for each in read(f"{lines}.map(line => line.points.length)"))

        wait_until(charted, 60.0)
        lost.kill()
        wait_until(
            lambda: "LOST" in read("document.querySelector('#departed tbody').innerText"), 40.0
        )
        assert red() == ["shop.Billing"]
        look(browser, tmp_path, "services")
        read("document.querySelector('#services a[href*=Stock]').click()")
        wait_until(lambda: "share 5 %" in read("document.body?.innerText || ''"))
        look(browser, tmp_path, "service")
        assert browser.get_log("browser") == []
