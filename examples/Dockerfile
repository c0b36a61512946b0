# One image for both examples and everything that they need: the programs `quorate`, `kv-client`, `shop` and `library`, and the library's page.
#
#   docker build -t quorate-examples -f examples/Dockerfile .
#
# BUILDER, RUNTIME and PREBUILT are explained in the Dockerfile of Quorate itself.
ARG BUILDER=rust:1-bookworm
ARG RUNTIME=debian:bookworm-slim

FROM ${BUILDER} AS builder
ARG PREBUILT=
LABEL quorate-builder=${PREBUILT:-source}
WORKDIR /build
COPY . .
# `shop setup` and `library setup` write the password of each service into a folder of its own, which is a volume.
RUN mkdir -p /out/bin /out/data /out/doc /out/secrets \
    && ln -s quorate /out/bin/kv-client \
    && (cd /out/secrets && mkdir balancer storefront admin catalogue catalogue-admin accounts orders payments users books loans) \
    && if [ -n "$PREBUILT" ]; then cp quorate shop library /out/bin/; \
       else sh deploy/notices/generate quorate example-shop example-library >/out/doc/copyright \
            && cargo build --release --locked -p quorate -p example-shop -p example-library --bin quorate --bin shop --bin library \
            && cp target/release/quorate target/release/shop target/release/library /out/bin/; fi

FROM ${RUNTIME}
# Certificates are needed for https URLs, and time zones because TZ would otherwise be read as UTC. Debian's image lacks the
# certificates; that of scripts/base-images has both.
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] \
    || { apt-get update && apt-get install -y --no-install-recommends ca-certificates tzdata && rm -rf /var/lib/apt/lists/*; }
COPY --from=builder /out/bin/ /usr/local/bin/
COPY --from=builder /out/doc/ /usr/share/doc/quorate/
COPY --chown=10001:10001 examples/library/public/ /usr/local/share/library/
# Volumes that are mounted here belong to the user that runs the services.
COPY --from=builder --chown=10001:10001 /out/data /var/lib/quorate
COPY --from=builder --chown=10001:10001 /out/secrets /secrets
USER 10001:10001
