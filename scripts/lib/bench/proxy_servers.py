"""The balancer, HAProxy and nginx in front of the same web servers and nodes.

Each proxy has one thread. For pages, all set the same forwarding headers and a request ID.
"""

from dataclasses import dataclass
from pathlib import Path

from launcher.client import Client
from launcher.node import flag_arguments
from launcher.processes import HOST, Process, Processes

from .cluster import MeasuredCluster

SMALL_PAGE = "/1kB.html"
LARGE_PAGE = "/1MB.html"
PAGE_BYTES = {SMALL_PAGE: 1000, LARGE_PAGE: 1_000_000}
CALL_SECONDS_MAX = 10

# The headers that the balancer sets, so that HAProxy and its backends have the same work.
HAPROXY_HEADER_RULES = """\
  unique-id-format %[rand,hex,lower]%[rand,hex,lower]
  http-request del-header x-forwarded- -m beg
  http-request set-header x-forwarded-for %[src]
  http-request set-header x-forwarded-proto http
  http-request set-header x-forwarded-host %[req.hdr(host)]
  http-request add-header cdn-loop haproxy-0123456789abcdef
  http-request set-header x-request-id %[unique-id]
  http-response set-header x-request-id %[unique-id]
"""


@dataclass(frozen=True)
class Proxy:
    process: Process
    web_port: int
    grpc_port: int


def start_proxies(cluster: MeasuredCluster, builds: dict[str, Path]) -> dict[str, Proxy]:
    """Starts two web servers, both peers, and a balancer of each build. The keys are titles."""
    processes = cluster.processes
    web_servers = [_start_web_server(processes, f"web-{number}") for number in (1, 2)]
    nodes = [f"{node.host}:{node.client_port}" for node in cluster.nodes]

    proxies = {
        "HAProxy": _start_haproxy(processes, web_servers, nodes),
        "nginx": _start_nginx_proxy(processes, web_servers, nodes),
    }
    for title, program in builds.items():
        proxies[title] = start_balancer(
            processes, program, web_servers, nodes, TOKIO_WORKER_THREADS="1"
        )

    processes.wait_until(
        "all proxies forward requests",
        lambda: all(is_served(proxy.web_port, SMALL_PAGE) for proxy in proxies.values()),
    )
    return proxies


def start_balancer(
    processes: Processes, program: Path, web_servers: list[str], nodes: list[str], **env: str
) -> Proxy:
    web_port, grpc_port, stats_port = (processes.reserve_port() for _ in range(3))
    flags = {
        "listen-http": f"{HOST}:{web_port}",
        "listen-client": f"{HOST}:{grpc_port}",
        "listen-stats": f"{HOST}:{stats_port}",
        "seed": ",".join(nodes),
        "web-seed": ",".join(web_servers),
    }
    process = processes.start(
        f"balancer-{web_port}", program, "balancer", *flag_arguments(flags), **env
    )
    return Proxy(process, web_port, grpc_port)


def is_served(port: int, path: str) -> bool:
    client = Client(port, tls=None, timeout_seconds=CALL_SECONDS_MAX)
    return client.call_once("GET", path).is_ok


def _start_web_server(processes: Processes, name: str) -> str:
    """Starts nginx with the pages, and returns its address."""
    pages = processes.folder / "pages"
    pages.mkdir(exist_ok=True)
    for path, size in PAGE_BYTES.items():
        (pages / path.lstrip("/")).write_bytes(b"x" * size)

    address = f"{HOST}:{processes.reserve_port()}"
    server = f"""\
  sendfile on;
  open_file_cache max=10;
  server {{
    listen {address};
    root "{pages}";
    location = /readyz {{ return 200; }}
  }}
"""
    _start_nginx(processes, name, server)
    return address


def _start_haproxy(processes: Processes, web_servers: list[str], nodes: list[str]) -> Proxy:
    def server_lines(addresses: list[str], options: str) -> str:
        return "\n".join(
            f"  server s{number} {address} {options}" for number, address in enumerate(addresses)
        )

    web_port, grpc_port = processes.reserve_port(), processes.reserve_port()
    config = processes.folder / "haproxy.cfg"
    config.write_text(f"""\
global
  nbthread 1
defaults
  mode http
  timeout connect 1s
  timeout client 60s
  timeout server 60s
  # Like the other proxies, share the connections to a backend among all clients.
  http-reuse always
listen pages
  bind {HOST}:{web_port}
{HAPROXY_HEADER_RULES}{server_lines(web_servers, "check")}
listen grpc
  bind {HOST}:{grpc_port} proto h2
{server_lines(nodes, "check proto h2")}
""")
    return Proxy(processes.start("haproxy", "haproxy", "-f", config), web_port, grpc_port)


def _start_nginx_proxy(processes: Processes, web_servers: list[str], nodes: list[str]) -> Proxy:
    def upstream(name: str, addresses: list[str]) -> str:
        servers = " ".join(f"server {address};" for address in addresses)
        return f"upstream {name} {{ {servers} keepalive 256; keepalive_requests 1000000000; }}"

    web_port, grpc_port = processes.reserve_port(), processes.reserve_port()
    servers = f"""\
  {upstream("pages", web_servers)}
  {upstream("nodes", nodes)}
  server {{
    listen {HOST}:{web_port};
    location / {{
      proxy_pass http://pages;
      proxy_http_version 1.1;
      proxy_max_temp_file_size 0;
      proxy_set_header Connection "";
      proxy_set_header Host $http_host;
      proxy_set_header X-Forwarded-For $remote_addr;
      proxy_set_header X-Forwarded-Proto http;
      proxy_set_header X-Forwarded-Host $http_host;
      proxy_set_header CDN-Loop nginx-0123456789abcdef;
      proxy_set_header X-Request-ID $request_id;
      add_header X-Request-ID $request_id;
    }}
  }}
  server {{
    listen {HOST}:{grpc_port} http2;
    location / {{ grpc_pass nodes; }}
  }}
"""
    return Proxy(_start_nginx(processes, "nginx", servers), web_port, grpc_port)


def _start_nginx(processes: Processes, name: str, http_settings: str) -> Process:
    """Starts nginx as a single process, which writes only below the folder of the run."""
    prefix = processes.folder / name
    prefix.mkdir()
    temporary_paths = " ".join(
        f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (prefix / "nginx.conf").write_text(f"""\
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 1024; }}
http {{
  access_log off;
  keepalive_requests 1000000000;
  {temporary_paths}
{http_settings}}}
""")
    return processes.start(name, "nginx", "-e", "stderr", "-p", prefix, "-c", "nginx.conf")
