#!/bin/sh
# Starts a web app, which announces the address of its pod. By default, it listens only on IPv4.
case $POD_IP in *:*)
    POD_IP="[$POD_IP]"
    export QUORATE_WEB_LISTEN="${QUORATE_WEB_LISTEN:-[::]:3000}"
    ;;
esac
export QUORATE_WEB_ADVERTISE="${QUORATE_WEB_ADVERTISE:-http://$POD_IP:3000}"
exec quorate web
