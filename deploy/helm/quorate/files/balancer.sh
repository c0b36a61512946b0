#!/bin/sh
# Starts a balancer. By default, it listens only on IPv4.
case $POD_IP in *:*)
    export QUORATE_LISTEN_CLIENT="${QUORATE_LISTEN_CLIENT:-[::]:2379}"
    export QUORATE_LISTEN_HTTP="${QUORATE_LISTEN_HTTP:-[::]:8080}"
    export QUORATE_LISTEN_STATS="${QUORATE_LISTEN_STATS:-[::]:8404}"
    ;;
esac
exec quorate balancer
