# One image for every part of the system. It contains the binary `quorate`, whose subcommand selects the part. It also
# runs as `kv-client`, `kv-node`, `loadbalancer`, `webapp`, `etcd` and `etcdctl`.
#
#   docker build -t quorate .    compiles a release; later builds reuse its dependencies
#   scripts/image                packages an existing binary, such as the demo's
#
# If no registry is available, scripts/base-images builds both base images from Debian packages. BuildKit is not
# required.

ARG BUILDER=rust:1-bookworm
# Its C library must be at least as new as the one that the binary was linked with.
ARG RUNTIME=debian:bookworm-slim

FROM ${BUILDER} AS base
# The path of an existing binary in the context, which then needs no other file. BUILDER then needs no Rust.
# If you distribute that image, add the output of deploy/notices/generate to the context, as `copyright`.
ARG PREBUILT=
ENV PREBUILT=$PREBUILT
# The tests use this label to remove the images of the build stages.
LABEL quorate-builder=${PREBUILT:-source}
WORKDIR /build

FROM base AS skeleton
COPY . .
RUN mkdir /skeleton && if [ -z "$PREBUILT" ]; then \
        sh deploy/docker/build skeleton /skeleton && cp -R --parents deploy/notices LICENSE-* /skeleton; fi

FROM base AS builder
# Compiles only the dependencies. This layer stays cached when a source file is edited.
COPY --from=skeleton /skeleton ./
RUN [ -n "$PREBUILT" ] || { sh deploy/notices/generate >copyright && sh deploy/docker/build release; }

COPY . .
# For `quorate --version`, since the context has no .git: --build-arg QUORATE_COMMIT=$(git rev-parse HEAD)
ARG QUORATE_COMMIT=
RUN [ -n "$PREBUILT" ] || sh deploy/docker/build release
RUN mkdir -p /out/bin /out/data /out/doc \
    && if [ -f copyright ]; then install -m 644 copyright /out/doc; fi \
    && install "${PREBUILT:-target/release/quorate}" /out/bin/quorate \
    && if [ -d deploy/docker ]; then install deploy/docker/entrypoint deploy/docker/instance-name /out/bin; fi

FROM ${RUNTIME}
# Certificates are needed for https URLs, and time zones because TZ would otherwise be read as UTC. Debian's image lacks the
# certificates; that of scripts/base-images has both.
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] \
    || { apt-get update && apt-get install -y --no-install-recommends ca-certificates tzdata && rm -rf /var/lib/apt/lists/*; }
COPY --from=builder /out/bin/ /usr/local/bin/
COPY --from=builder /out/doc/ /usr/share/doc/quorate/
# `--version` fails the build if the binary cannot run here. If the context lacked the scripts of
# deploy/docker, the binary provides them.
RUN set -e; cd /usr/local/bin; quorate --version; \
    for link in kv-client kv-node loadbalancer webapp etcd etcdctl; do ln -s quorate $link; done; \
    for script in entrypoint instance-name; do [ -e $script ] || quorate --image-script $script >$script; done; \
    chmod 0755 entrypoint instance-name
# Owned by the user that runs the servers. New volumes that are mounted here get the same owner.
COPY --from=builder --chown=10001:10001 /out/data /var/lib/quorate
USER 10001:10001
WORKDIR /var/lib/quorate
# A container's name can resolve to an IPv6 address, so a node that listens on 0.0.0.0 accepts those connections too.
ENV QUORATE_IPV4_ONLY=false
# The health check of a node; docker-compose.yml contains those of the other parts. The image does not need curl.
HEALTHCHECK --interval=3s --timeout=4s --start-period=30s --retries=3 \
    CMD ["quorate", "health", "http://127.0.0.1:2379/readyz"]
EXPOSE 2379 2380 3000 8080 8404
ENTRYPOINT ["/usr/local/bin/entrypoint"]
