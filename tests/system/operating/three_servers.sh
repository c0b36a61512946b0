#!/usr/bin/env bash
# Follows docs/start/three-servers.md in an empty directory: three_servers.sh FIRST-OF-FOUR-PORTS,
# with quorate in PATH.
set -Eeuo pipefail

# shellcheck source=tests/system/operating/servers.sh
source "$(dirname "$0")/servers.sh"
# The first backup comes sooner, and a busy machine causes no election.
overrides=(QUORATE_BACKUP_INTERVAL=8s QUORATE_ELECTION_TIMEOUT=5000)

mapfile -d '' -t steps < <(code_blocks sh <"$page")
for step in "${steps[@]}"; do
    case $step in
        '' | 'sudo apt install '*) ;;
        *'--revoke alice'*) on_your_machine "quorate certs certs --user alice"; on_your_machine "$step" ;;
        '# On your machine'*) on_your_machine "$step" ;;
        '# On each server, after step 2'*) on_your_machine "${steps[1]}"; on_each_server "$step" ;;
        '# On one server'*) on_servers 2 "$step" ;;
        '# On each server'*) on_each_server "$step" ;;
        *) echo "this block does not say where it runs: $step" >&2; exit 1 ;;
    esac
done

cd "$top"
echo 'waiting for a scheduled backup'
until backups=$(compgen -G '*/var/lib/quorate-backups/*.db'); do sleep 0.2; done
quorate snapshot status "${backups##*$'\n'}"

echo 'waiting for the renewed certificate'
served_certificate() {
    openssl s_client -connect "127.0.0.$server:$port" -cert "$ETCDCTL_CERT" -key "$ETCDCTL_KEY" </dev/null 2>/dev/null | openssl x509
}
for server in 1 2 3; do
    until [ "$(served_certificate)" = "$(openssl x509 -in certs/server.pem)" ]; do sleep 0.2; done
done

echo 'waiting for the revocation'
for server in 1 2 3; do
    until grep -q 'certificate has been revoked' "127.0.0.$server/journal"; do
        curl -s -o /dev/null --cacert certs/client-ca.pem --cert certs/user-alice.pem --key certs/user-alice-key.pem \
            "https://127.0.0.$server:$port/version" || true
        sleep 0.2
    done
done

echo 'opening the console'
openssl pkcs12 -in certs/user-root.p12 -passin file:certs/user-root.password -nodes -out browser.pem
curl -sSf -o /dev/null --cacert certs/client-ca.pem --cert browser.pem "https://127.0.0.1:$port/console/"
if curl -s --cacert certs/client-ca.pem "https://127.0.0.1:$port/console/"; then
    echo 'a client without a certificate was served' >&2
    exit 1
fi
if grep -h ' WARN .*\(QUORATE_\|without a certificate\)' ./*/journal; then exit 1; fi
