"""An access rule that misses its service does not leave that service to a wider rule."""

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer, StatusCode

pytestmark = pytest.mark.live

NEAR = ["admin", "admin.drop", "Admni", "AdminService", "store.Admin", "shop", "shop.*", "drop"]
NEAR += ["shop::Admin", "SHOP.ADMIN", "shop_Admin", "AdminServicer", "shop.Admin.", "`Admin`"]


class Admin:
    def drop(self):
        return "served"


@pytest.mark.parametrize("pattern", ["Adm*", "*.drop", "shop.*.drop", "Admin.d*", "Admi?"])
def test_wildcards_are_refused(pattern):
    with pytest.raises(ConfigError, match="cannot name a package or a pattern"):
        RpcServer("127.0.0.1:0", allow=f"{pattern}=root, *=*")


@pytest.mark.slow
@pytest.mark.parametrize("allow", [*(f"{e}=root, *=*" for e in NEAR), "admin.drop=root, Admin=*"])
def test_a_near_miss_is_refused_at_the_start_and_later(allow):
    server = RpcServer("127.0.0.1:0", allow=allow)
    with pytest.raises(ConfigError, match="allow: "):  # noqa: PT012 - either step may refuse it
        server.add_object(Admin(), "shop.Admin")
        server.start()
        server.stop()
    with RpcServer("127.0.0.1:0", allow=allow) as server, RpcClient(server.address) as client:
        with pytest.raises(ConfigError, match="allow: "):
            server.add_object(Admin(), "shop.Admin")
        assert client.future("Admin.drop").exception().code is StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize(
    ("allow", "other", "late"),
    [
        ("Billing=root, *=*", "Billing", True),
        ("Admins.*=root, *=*", "Admins", False),
        ("Admins=root, Admin=*, *=*", "Admins", True),
    ],
)
def test_a_rule_may_be_for_a_service_that_is_added_later(allow, other, late, caplog):
    server = RpcServer("127.0.0.1:0", allow=allow)
    server.add_object(Admin(), "shop.Admin")
    if not late:
        server.add_object(Admin(), other)
    with server, RpcClient(server.address) as client:
        assert (f"allow: {other} is no service" in caplog.text) == late
        if late:
            server.add_object(Admin(), other)
        assert client.call("Admin.drop") == "served"
        assert client.future(f"{other}.drop").exception().code is StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize("callers", ["root # not guest", "root #guest", "root; not guest"])
def test_the_words_of_a_comment_are_not_taken_for_callers(callers):
    with pytest.raises(ConfigError, match="comment"):
        RpcServer("127.0.0.1:0", allow=f"Admin={callers}")
    RpcServer("127.0.0.1:0", allow="Admin=spiffe://shop/a;b#c")


def test_a_rule_does_not_match_the_internal_service(caplog):
    with RpcServer("127.0.0.1:0", allow="Internal=root, *=*") as server:
        assert "allow: Internal is no service" in caplog.text
        with pytest.raises(ConfigError, match="allow: Internal"):
            server.add_object(Admin(), "shop.InternalService")
