"""The shared code of drills and benchmarks.

A drill is a script that tests a real cluster under faults. It adds only its faults, its requests
and its checks.

arguments, verdict                  the command line, the report and the exit code
binaries, processes, namespaces     programs: finding, isolating, running and waiting for them
client, node, cluster, membership   clusters of Quorate or etcd
certificates                        the flags for TLS
site, disk, network, minio          a cluster and its environment, with the ways in which they can
                                    fail
load, history                       client threads, and their records for the checkers of
                                    `quorate chaos`
"""
