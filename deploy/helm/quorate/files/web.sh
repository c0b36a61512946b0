#!/bin/sh
# Starts a web app, which announces the address of its pod.
case $POD_IP in *:*) any="[::]" POD_IP="[$POD_IP]" ;; *) any=0.0.0.0 ;; esac
export QUORATE_WEB_LISTEN="${QUORATE_WEB_LISTEN:-$any:3000}"
export QUORATE_WEB_ADVERTISE="${QUORATE_WEB_ADVERTISE:-http://$POD_IP:3000}"
exec quorate web
