"""Three gRPC servers, on the given addresses: one that is serving, one that is not, and one without
a health service.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

STATUSES = [
    health_pb2.HealthCheckResponse.SERVING,
    health_pb2.HealthCheckResponse.NOT_SERVING,
    None,
]

servers = []
for address, status in zip(sys.argv[1:], STATUSES, strict=True):
    server = grpc.server(ThreadPoolExecutor(2))
    if status is not None:
        servicer = health.HealthServicer()
        # The empty service name stands for the whole server.
        servicer.set("", status)
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    server.add_insecure_port(address)
    server.start()
    servers.append(server)
servers[0].wait_for_termination()
