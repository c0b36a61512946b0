"""The flags with which servers use a folder that `quorate certs` has written.

They name no revocation list, because releases before 0.1.6 write none.
"""

from pathlib import Path

from .node import Flags


def server_tls_flags(certs: Path) -> Flags:
    """For the client port of a node or a balancer."""
    return {
        "cert-file": certs / "server.pem",
        "key-file": certs / "server-key.pem",
        "trusted-ca-file": certs / "client-ca.pem",
    }


def node_tls_flags(certs: Path) -> Flags:
    """For a node that requires certificates of its clients and its peers."""
    return {
        **server_tls_flags(certs),
        "client-cert-auth": "true",
        "peer-cert-file": certs / "peer.pem",
        "peer-key-file": certs / "peer-key.pem",
        "peer-trusted-ca-file": certs / "peer-ca.pem",
        "peer-client-cert-auth": "true",
    }
