# The whole system on a container network: nodes, a balancer in front, and web apps. Only the balancer is published, and
# only on localhost. Keep settings in the file .env, so that they apply in every terminal:
#
#   QUORATE_PUBLISH=0.0.0.0:80              opens only the form, with limits for visitors; see docs/how-to/publish.md
#   QUORATE_BIND=0.0.0.0                    opens the form, the store and the statistics, without any protection
#
#   docker compose up                       three nodes; prints the addresses of the form and the console once they work
#   scripts/compose-setup && docker compose up    the same, without a release build, and on ports that the demo leaves free
#   docker compose scale kv-node=5          two more: they find the cluster and join it
#   docker compose scale kv-node=3          two fewer: they leave it
#   docker compose scale webapp=3           one more web app; the nodes stay as they are
#   docker compose exec kv-node kv-client status    the client, in one of the nodes
#   scripts/compose-update                  applies a new image or new settings, one container at a time
#   docker compose stop / down / up         the data stays, in one volume for all nodes
#   docker compose down -v                  removes everything, including the data
#   QUORATE_HEALTH=livez docker stack deploy -c docker-compose.yml quorate    on Swarm, see docs/start/compose.md
#
# Works with `docker compose`, docker-compose 1.29 and podman-compose. For `deploy.replicas` to apply, 1.29 needs a file
# without `version:`, and podman-compose needs `mode: replicated`.

x-quorate: &quorate
  image: ${QUORATE_IMAGE:-quorate}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Docker keeps logs forever by default, until they fill the disk.
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  # Scaling a service resets those that it depends on to the number of replicas in this file. The servers therefore
  # do not depend on each other. They can start and stop in any order.
  depends_on: [image]

x-check: &check
  interval: 3s
  timeout: 4s
  start_period: 30s
  retries: 3

services:
  # Pulls or builds the image for all services, because concurrent builds of one image collide.
  image:
    <<: *quorate
    build: .
    depends_on: []
    # The container stays idle, because Compose 2 fails on a dependency that has ended or has no container.
    entrypoint: [sh, -c, 'trap "exit 0" TERM; sleep infinity & wait']
    healthcheck:
      <<: *check
      test: ["CMD", "true"]

  kv-node:
    <<: *quorate
    environment:
      USE_CONTAINER_NAME: "true"
      QUORATE_COMPACT_WHEN_FULL: ${QUORATE_COMPACT_WHEN_FULL:-}
    # All replicas have the same command. Each derives its name and addresses from its container, and `kv-node` resolves
    # to all replicas. A replica cannot know whether it is stopped temporarily or scaled away. Therefore it leaves the
    # cluster when it stops, unless too few voters would remain, and joins again when it is restarted.
    command:
      - node
      - --data-dir=/var/lib/quorate
      - --shared-data-dir
      - --listen-client-urls=http://0.0.0.0:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      # For the health check. On the port of the clients, it would fail if there are too many of them.
      - --listen-metrics-urls=http://127.0.0.1:2381
      - --bootstrap-expect=${QUORATE_BOOTSTRAP_EXPECT:-3}
      - --join=kv-node
      - --leave-on-terminate
      - --min-voters=${QUORATE_BOOTSTRAP_EXPECT:-3}
      - --reap-after=${QUORATE_REAP_AFTER:-10m}
    deploy:
      mode: replicated
      replicas: 3
      # For Swarm: the name resolves to every node, not to a virtual IP address.
      endpoint_mode: dnsrr
    # All replicas on a machine share one volume. Each locks its own directory in it.
    volumes:
      - data:/var/lib/quorate
      - kv-node-tmp:/tmp
    healthcheck:
      <<: *check
      test: ["CMD", "quorate", "health", "http://127.0.0.1:2381/${QUORATE_HEALTH:-readyz}"]

  loadbalancer:
    <<: *quorate
    # The name in the console and in `status`, where a container's ID would say nothing.
    hostname: loadbalancer
    environment:
      QUORATE_CONSOLE_PORT: ${QUORATE_KV_PORT:-2379}
      QUORATE_SITE_PORT: ${QUORATE_HTTP_PORT:-8080}
      QUORATE_STATS_PAGE_PORT: ${QUORATE_STATS_PORT:-8404}
      # NAME:PASSWORD, if authentication is enabled: see docs/operating/authentication.md.
      QUORATE_USER: ${QUORATE_BALANCER_USER:-}
      QUORATE_MAX_WRITES_PER_MINUTE: ${QUORATE_MAX_WRITES_PER_MINUTE:-}
      QUORATE_TRUSTED_PROXIES: ${QUORATE_TRUSTED_PROXIES:-}
      # For the entrypoint below. Only Swarm expands the template.
      PUBLISH: ${QUORATE_PUBLISH:-}
      BIND: ${QUORATE_BIND:-127.0.0.1}
      SITE_CERTS: ${QUORATE_SITE_CERTS:-}
      SWARM_TASK: "{{.Task.ID}}"
    # A shell derives the flags from the settings, because Compose 1.29 has no conditional values. An image that lacks the
    # protections rejects these flags, whereas it would ignore their variables and serve the public without limits.
    entrypoint:
      - sh
      - -c
      - |
        refuse() { echo "error: $$*" >&2; exit 2; }
        is_swarm() { case $$SWARM_TASK in *.Task.ID*) return 1 ;; esac; }
        address=0.0.0.0
        if is_swarm; then
          # Swarm publishes every port on all addresses, through its ingress network. The host name has the address in the
          # stack's own network instead, which only the other services reach.
          case $$BIND in
            127.* | ::1 | "[::1]") address=$$(getent -s files ahostsv4 "$$(uname -n)"); address=$${address%% *} ;;
            *[1-9a-fA-F]*) refuse "Swarm would open the store on all addresses, not only on QUORATE_BIND=$$BIND. Remove it, or set it to 0.0.0.0." ;;
          esac
        fi
        export QUORATE_LISTEN_CLIENT="$$address:2379" QUORATE_LISTEN_STATS="$$address:8404"
        if [ -n "$$PUBLISH" ]; then
          ! is_swarm || refuse "QUORATE_PUBLISH limits each visitor, but Swarm hides their addresses."
          but="QUORATE_PUBLISH is for publishing only the form, but"
          case $$BIND in
            127.* | ::1 | "[::1]") ;;
            "$${PUBLISH%:*}") refuse "$$but QUORATE_BIND=$$BIND opens the store on the same address. Remove QUORATE_BIND." ;;
            *[1-9a-fA-F]*) ;;
            *) refuse "$$but QUORATE_BIND=$$BIND opens the store on all addresses. Remove QUORATE_BIND." ;;
          esac
          set -- "$$@" --public
        fi
        if [ -n "$$SITE_CERTS" ]; then
          set -- "$$@" --site-cert-file=/etc/quorate/site/fullchain.pem --site-key-file=/etc/quorate/site/privkey.pem
          [ -z "$$PUBLISH" ] || set -- "$$@" --redirect-http=0.0.0.0:8081 "--https-port=$${PUBLISH##*:}"
        fi
        exec /usr/local/bin/entrypoint "$$@"
      - sh
    command:
      - balancer
      - --listen-http=0.0.0.0:8080
      - --seed=kv-node:2379
      - --web-service=webapp
    ports:
      - "${QUORATE_BIND:-127.0.0.1}:${QUORATE_HTTP_PORT:-8080}:8080"
      - "${QUORATE_BIND:-127.0.0.1}:${QUORATE_KV_PORT:-2379}:2379"
      - "${QUORATE_BIND:-127.0.0.1}:${QUORATE_STATS_PORT:-8404}:8404"
      # A mapping cannot be optional. Without their settings, these two take unused ports on localhost.
      - "${QUORATE_PUBLISH:-127.0.0.1:}:8080"
      - "${QUORATE_PUBLISH_REDIRECT:-127.0.0.1:}:8081"
    volumes:
      - loadbalancer-tmp:/tmp
      # A mounted directory shows renewed files. A mounted file would keep its old content.
      - ${QUORATE_SITE_CERTS:-no-site-certs}:/etc/quorate/site:ro
    healthcheck:
      <<: *check
      test: ["CMD", "quorate", "health", "http://loadbalancer:8404/${QUORATE_HEALTH:-readyz}"]

  webapp:
    <<: *quorate
    environment:
      QUORATE_USER: ${QUORATE_WEB_USER:-}
      QUORATE_MAX_NAMES: ${QUORATE_MAX_NAMES:-}
      USE_CONTAINER_NAME: "true"
      PUBLISH: ${QUORATE_PUBLISH:-}
    # As for the balancer, the setting becomes a flag.
    entrypoint: [sh, -c, 'exec /usr/local/bin/entrypoint "$$@" $${PUBLISH:+--public}', sh]
    command:
      - web
      - --listen=0.0.0.0:3000
      - --endpoints=http://loadbalancer:2379
      - --advertise=auto
      - --console=http://:${QUORATE_KV_PORT:-2379}/console/
    deploy:
      mode: replicated
      replicas: 2
    volumes:
      - webapp-tmp:/tmp
    healthcheck:
      <<: *check
      test: ["CMD", "quorate", "health", "http://127.0.0.1:3000/${QUORATE_HEALTH:-readyz}"]

  # Prints where to begin once everything works, below the logs of the others. Compose 1.29 cannot hide those (`attach: false`).
  # It then keeps running, because `docker compose up --wait` fails if a service ends.
  console:
    <<: *quorate
    environment:
      PUBLISH: ${QUORATE_PUBLISH:-}
      SITE_CERTS: ${QUORATE_SITE_CERTS:-}
    entrypoint: ["sh", "-c"]
    command:
      # Without the trap, a shell ignores SIGTERM as the first process of a container. The metrics tell when the form works,
      # because the site's certificate is not valid for the name `loadbalancer`.
      - >-
        trap "exit 0" TERM;
        until quorate health http://loadbalancer:8404/readyz > /dev/null 2>&1; do sleep 1; done;
        until quorate health http://loadbalancer:8404/metrics 2>&1 | grep -q '^quorate_lb_backend_up.*:3000".* 1$$'; do sleep 1; done;
        scheme=http$${SITE_CERTS:+s};
        [ -z "$$PUBLISH" ] || echo "The form is published on $$PUBLISH, over $$scheme.";
        echo "Register a name: $$scheme://127.0.0.1:${QUORATE_HTTP_PORT:-8080}/";
        echo "See the cluster: http://127.0.0.1:${QUORATE_KV_PORT:-2379}/console/";
        sleep infinity & wait
    volumes:
      - console-tmp:/tmp
    # Before Compose 5.0.2, `up --wait` fails if a health check is disabled. This one does not request the form, because
    # that would take turns away from visitors in the balancer's rotation.
    healthcheck:
      <<: *check
      test: ["CMD", "quorate", "health", "http://loadbalancer:8404/${QUORATE_HEALTH:-readyz}"]

volumes:
  data:
  # Stays empty. A mount cannot be optional, so this volume takes the place of QUORATE_SITE_CERTS.
  no-site-certs:
  # The root file systems are read-only, and temporary files can be as large as a backup, which is too much for a tmpfs.
  kv-node-tmp:
  loadbalancer-tmp:
  webapp-tmp:
  console-tmp:
