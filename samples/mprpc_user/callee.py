"""Serve UserServiceRpc and FriendServiceRpc to mprpc's callers.

python samples/mprpc_user/callee.py -i FILE
"""

import logging
import sys
from typing import Any

import fixbug_pb2

from libevrpc import ConfigError, ServerController
from libevrpc.mprpc import MprpcApplication, RpcProvider, service_base

SERVICES = fixbug_pb2.DESCRIPTOR.services_by_name


class UserService(service_base(SERVICES["UserServiceRpc"])):  # type: ignore[misc]
    """Keeps the registered users. Several worker threads call it at the same time."""

    def __init__(self) -> None:
        # The users that mprpc's own consumers log in as.
        self.passwords = {b"zhang san": b"123456", b"zhangsan": b"123456"}

    def login(self, request: Any) -> Any:
        response = fixbug_pb2.LoginResponse()
        response.success = self.passwords.get(request.name) == request.pwd
        if response.success:
            response.result.errcode = 0
        else:
            response.result.errcode = 1
            response.result.errmsg = b"wrong name or password"
        return response

    def register(self, request: Any, controller: ServerController) -> Any:
        response = fixbug_pb2.RegisterResponse()
        if not request.id:
            # The response has no field for this: the caller's controller gets the error.
            controller.set_failed("no user has the id 0")
            return response
        response.success = self.passwords.setdefault(request.name, request.pwd) == request.pwd
        return response


class FriendService(service_base(SERVICES["FriendServiceRpc"])):  # type: ignore[misc]
    """Returns the same friends for every user."""

    def get_friend_list(self, request: Any) -> Any:
        response = fixbug_pb2.GetFriendsListResponse()
        response.result.errcode = 0
        response.friends.extend([b"gao yang", b"liu hong", b"wang shuo"])
        response.online.update({"gao yang": True, "liu hong": False})
        return response

    get_friends_list = get_friend_list


def main() -> int:
    logging.basicConfig(level="WARNING", stream=sys.stderr)
    try:
        MprpcApplication.Init(sys.argv)
        provider = RpcProvider()
        provider.NotifyService(UserService())
        provider.NotifyService(FriendService())
        provider.Run(started=lambda: print(f"listening on {provider.server.address}", flush=True))
    except ConfigError as exc:
        print(f"callee.py: {exc}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
