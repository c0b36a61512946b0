# One image for every part of the system. It contains the binary `quorate`, whose subcommand selects the part. It also
# runs as `kv-client`, `kv-node`, `loadbalancer`, `webapp`, `etcd` and `etcdctl`.
#
#   docker build -t quorate .                     compiles in the builder stage
#   base=$(scripts/base-images for DIR/quorate)
#   docker build -t quorate -f Dockerfile \
#     --build-arg BUILDER=$base --build-arg RUNTIME=$base --build-arg PREBUILT=quorate DIR
#                                                 uses the existing binary DIR/quorate, as the tests do
#
# If no registry is available, scripts/base-images builds both base images from Debian packages. BuildKit is not
# required.

ARG BUILDER=rust:1-bookworm
# Its C library must be at least as new as the one that the binary was linked with.
ARG RUNTIME=debian:bookworm-slim

FROM ${BUILDER} AS builder
ARG PREBUILT=
# The tests use this label to remove the image of the builder stage.
LABEL quorate-builder=${PREBUILT:-source}
WORKDIR /build
COPY . .
# For `quorate --version`, since the context has no .git: --build-arg QUORATE_COMMIT=$(git rev-parse HEAD)
ARG QUORATE_COMMIT=
RUN mkdir -p /out/data \
    && if [ -n "$PREBUILT" ]; then cp "$PREBUILT" /out/quorate; \
       else cargo build --release --locked --bin quorate && cp target/release/quorate /out/quorate; fi \
    && chmod 0755 /out/quorate

FROM ${RUNTIME}
# Certificates are needed for https URLs, and time zones because TZ would otherwise be read as UTC. Debian's image lacks the
# certificates; that of scripts/base-images has both.
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] \
    || { apt-get update && apt-get install -y --no-install-recommends ca-certificates tzdata && rm -rf /var/lib/apt/lists/*; }
COPY --from=builder /out/quorate /usr/local/bin/quorate
# etcd's image has no entrypoint, so commands that were written for it begin with the program. Without a command, a node
# runs. Its defaults are variables, because flags would override the container's ETCD_… and QUORATE_… variables.
# Data in /var/lib/quorate wins: earlier images stored it there whatever the variables said.
# With USE_CONTAINER_NAME, a node or web app is named after its Compose container, such as quorate-kv-node-1, instead of the
# container's ID. Only Docker's DNS server knows that name. A name without a replica number may not be unique, and is ignored.
# The scripts are written here, because the context of a prebuilt binary has no other file.
RUN cd /usr/local/bin \
    && for link in kv-client kv-node loadbalancer webapp etcd etcdctl; do ln -s quorate $link; done \
    && printf '%s\n' '#!/bin/sh' \
        '[ -n "${USE_CONTAINER_NAME:-}" ] || exec uname -n' \
        'address=$(getent -s files hosts "$(uname -n)")' \
        'found=$(timeout 2 getent -s dns hosts "${address%% *}")' \
        'echo "${found##* }" | cut -d . -f 1 | grep -E "[a-z][-_][0-9]+$" || uname -n' >instance-name \
    && printf '%s\n' '#!/bin/sh' \
        'case ${USE_CONTAINER_NAME:+${1:-}} in' \
        '    node) export QUORATE_NAME="${QUORATE_NAME:-${ETCD_NAME:-$(instance-name)}}" ;;' \
        '    web) export QUORATE_HOST_NAME="${QUORATE_HOST_NAME:-$(instance-name)}" ;;' \
        'esac' \
        'case ${1:-} in quorate | kv-client | kv-node | loadbalancer | webapp | etcd | etcdctl | /usr/local/bin/*) exec "$@" ;; esac' \
        '[ $# = 0 ] || exec quorate "$@"' \
        'export ETCD_DATA_DIR="${ETCD_DATA_DIR:-/var/lib/quorate}"' \
        'export ETCD_LISTEN_CLIENT_URLS="${ETCD_LISTEN_CLIENT_URLS:-http://0.0.0.0:2379}"' \
        'export ETCD_LISTEN_PEER_URLS="${ETCD_LISTEN_PEER_URLS:-http://0.0.0.0:2380}"' \
        '[ ! -e /var/lib/quorate/identity.json ] && [ ! -e /var/lib/quorate/identity.copy ] || exec quorate node --data-dir /var/lib/quorate' \
        'exec quorate node' >entrypoint \
    && chmod 0755 entrypoint instance-name
# Owned by the user that runs the servers. New volumes that are mounted here get the same owner.
COPY --from=builder --chown=10001:10001 /out/data /var/lib/quorate
USER 10001:10001
WORKDIR /var/lib/quorate
# The health check of a node; docker-compose.yml contains those of the other parts. The image does not need curl.
HEALTHCHECK --interval=3s --timeout=4s --start-period=30s --retries=3 \
    CMD ["quorate", "health", "http://127.0.0.1:2379/readyz"]
EXPOSE 2379 2380 3000 8080 8404
ENTRYPOINT ["/usr/local/bin/entrypoint"]
