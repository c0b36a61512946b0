"""The servers of scripts/bench-web: the example shop, HAProxy in front of its storefronts, and its
home page as a file.

A storefront is the shop's web server. It announces itself by registering as a backend of the
balancer.
"""

import json
import re
from pathlib import Path
from typing import Any

from launcher.client import Client, Response
from launcher.processes import HOST, ROOT, Processes, require_free

from .proxy_servers import HAPROXY_HEADER_RULES

STORE_PORT = 21500
BALANCER_PORT = STORE_PORT + 1
STATIC_PORT = STORE_PORT + 90
HAPROXY_PORT = STORE_PORT + 91
PLAIN_HAPROXY_PORT = STORE_PORT + 92
# The number of products in the shop's initial catalog.
PRODUCT_COUNT = 12
CALL_SECONDS_MAX = 60

HAPROXY_CONFIG = f"""\
defaults
  mode http
  timeout connect 1s
  timeout client 60s
  timeout server 60s
frontend headers
  bind {HOST}:{HAPROXY_PORT}
{HAPROXY_HEADER_RULES}  default_backend storefronts
frontend plain
  bind {HOST}:{PLAIN_HAPROXY_PORT}
  default_backend storefronts
backend storefronts
"""


class Shop:
    def __init__(self, processes: Processes, binaries: Path) -> None:
        self._processes = processes
        self._binaries = binaries
        self._data = processes.folder / "shop"

    def start(self) -> None:
        processes = self._processes
        require_free(HOST, STORE_PORT, BALANCER_PORT, STATIC_PORT, HAPROXY_PORT, PLAIN_HAPROXY_PORT)
        flags = ["--data-dir", self._data, "--base-port", STORE_PORT]
        env = {"EXAMPLE_BINARIES": str(self._binaries), "MANUAL_SHIPPING": "false"}
        example = processes.start("shop", ROOT / "scripts/example", "shop", *flags, **env)
        processes.cleanups.append(example.terminate)

        page = processes.folder / "page.html"
        processes.wait_until(
            "the shop shows its products", lambda: _has_products() and _save_home_page(page)
        )
        # The second storefront may log in later than the first.
        processes.wait_until(
            "both storefronts are announced",
            lambda: all("announced" in self._storefront_log(number) for number in (1, 2)),
        )

        processes.start(
            "static-page", self._binaries / "examples/static_page", f"{HOST}:{STATIC_PORT}", page
        )

        config = processes.folder / "haproxy.cfg"
        servers = [
            f"  server storefront-{number} {self.storefront_address(number)} check\n"
            for number in (1, 2)
        ]
        config.write_text(HAPROXY_CONFIG + "".join(servers))
        processes.start("haproxy", "haproxy", "-f", config)
        processes.wait_until(
            "HAProxy and the static page answer",
            lambda: _get(STATIC_PORT, "/").is_ok and _get(HAPROXY_PORT, "/").is_ok,
        )

    def storefront_address(self, number: int) -> str:
        """The address of a storefront, which is read from its log."""
        return str(re.findall(r"http://(127[\d.]+:\d+)", self._storefront_log(number))[-1])

    def password(self, user: str) -> str:
        return (self._data / "secrets" / user).read_text().strip()

    def prepare_orders(self) -> Path:
        """Adds a customer and a product that does not run out.

        Returns a Lua script that makes wrk order this product.
        """
        customer = {"username": "bench", "password": "correct horse"}
        _post("/register", customer | {"email": "bench@example.com"})
        account = _post("/login", customer)
        staff = _post("/login", {"username": "staff", "password": self.password("staff")})

        product = {
            "name": "Button",
            "category": "Parts",
            "price": 0.01,
            "quantity": 1_000_000,
            "picture": "/pictures/shirt.svg",
        }
        _post("/admin/products", product, staff["access_token"])

        order = {
            "user_id": account["user_id"],
            "products": [{"product_id": "button", "quantity": 1}],
        }
        script = self._processes.folder / "order.lua"
        script.write_text(f"""\
wrk.method = "POST"
wrk.headers["Authorization"] = "Bearer {account["access_token"]}"
wrk.headers["Content-Type"] = "application/json"
wrk.body = '{json.dumps(order, separators=(",", ":"))}'
""")
        return script

    def _storefront_log(self, storefront: int) -> str:
        log = self._data / f"cluster/logs/storefront-{storefront}.log"
        return log.read_text(errors="replace") if log.exists() else ""


def _has_products() -> bool:
    response = _get(BALANCER_PORT, "/products")
    return response.is_ok and len(response.json()["products"]) == PRODUCT_COUNT


def _save_home_page(file: Path) -> bool:
    response = _get(BALANCER_PORT, "/")
    file.write_bytes(response.text.encode())
    return response.is_ok


def _plain_http_client(port: int) -> Client:
    no_tls = None
    return Client(port, no_tls, CALL_SECONDS_MAX)


def _get(port: int, path: str) -> Response:
    return _plain_http_client(port).call_once("GET", path)


def _post(path: str, body: object, token: str | None = None) -> Any:
    return _plain_http_client(BALANCER_PORT).call_once("POST", path, body, token).json()
