"""The rule for clients: a program that survives an outage on etcd survives it on Quorate.

    matrix        runs the trials side by side, and prints the tables
    trial         one store in one setup and one outage, in namespaces of its own
    scenarios     the outages
    programs      starts the clients in ../programs, gives their cues, and reads their reports
    deployment    the members, their proxy, certificates and users
    comparison    the results of trials, and what counts as a violation

A trial is one run on a new cluster of one store, which is etcd or Quorate. A setup says whether
clients use a proxy and TLS. A cue is the signal for the clients to make their next call.

All programs have one endpoint, and calls have fixed times within a fault, so that no outcome
depends on a client's choice of an endpoint.
"""
