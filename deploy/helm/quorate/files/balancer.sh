#!/bin/sh
# Starts a balancer, which listens on all addresses of its pod's IP version.
case $POD_IP in *:*) any="[::]" ;; *) any=0.0.0.0 ;; esac
export QUORATE_LISTEN_CLIENT="${QUORATE_LISTEN_CLIENT:-$any:2379}"
export QUORATE_LISTEN_HTTP="${QUORATE_LISTEN_HTTP:-$any:8080}"
export QUORATE_LISTEN_STATS="${QUORATE_LISTEN_STATS:-$any:8404}"
exec quorate balancer
