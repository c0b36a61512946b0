# The shop in containers: three storage nodes, a balancer, and every service. Only the balancer can be reached from outside.
#
#   docker compose up                                  then open http://127.0.0.1:8080
#   docker compose scale storefront=5                  more hosts; see the top left of a page (cached for a second without a cookie)
#   docker compose run --rm setup cat /secrets/staff   the password of the user "staff" for http://127.0.0.1:8080/admin
#   LOG_FORMAT=json docker compose up                  the services log JSON lines, with the ID of each request
#   docker compose down -v                             removes everything, including all data
#
# On Swarm, which opens port 8080 on all interfaces. The last command prints the password of "staff", on the machine where "setup" ran:
#
#   docker compose build
#   docker stack deploy -c docker-compose.yml shop
#   docker run --rm -v shop_setup:/secrets quorate-examples cat /secrets/staff
#
# Each service has a volume that contains only its own password for the store. Volumes belong to one machine: for several, create a
# Swarm secret from each password, and use it instead of the volume.

x-common: &common
  image: ${SHOP_IMAGE:-quorate-examples}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Docker keeps logs forever by default, until they fill the disk.
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  # No service depends on one that can be scaled, because Compose would reset that one to its number of replicas in this file.
  depends_on: [image]

x-service: &service
  <<: *common
  environment:
    STORE: http://balancer:2379
    BALANCER: http://balancer:8080
    PROVIDER: http://provider:3900
    LISTEN: 0.0.0.0:3000
    SECRETS: /run/secrets
    AFTER_SETUP: "true"
    MANUAL_SHIPPING: ${MANUAL_SHIPPING:-true}
    LOG_FORMAT: ${LOG_FORMAT:-text}
  depends_on: [setup]

services:
  # Pulls or builds the image for all services, because concurrent builds of one image collide.
  image:
    <<: *common
    build:
      context: ../..
      dockerfile: examples/Dockerfile
    depends_on: []
    # The container stays idle, because Compose 2 fails on a dependency that has ended or has no container.
    entrypoint: [sh, -c, 'trap "exit 0" TERM; sleep infinity & wait']

  node:
    <<: *common
    command:
      - quorate
      - node
      - --data-dir=/var/lib/quorate
      - --shared-data-dir
      - --listen-client-urls=http://0.0.0.0:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --bootstrap-expect=3
      - --join=node
      - --leave-on-terminate
      - --min-voters=3
    stop_grace_period: 30s
    volumes: ["data:/var/lib/quorate", "node-tmp:/tmp"]
    deploy:
      mode: replicated
      replicas: 3
      endpoint_mode: dnsrr

  # Starts again until the file with its password has been written.
  balancer:
    <<: *common
    command:
      - quorate
      - balancer
      - --listen-client=0.0.0.0:2379
      - --seed=node:2379
      - --web-routes
      - --user=balancer
      - --password-file=/run/secrets/balancer
    volumes: ["balancer:/run/secrets:ro", "balancer-tmp:/tmp"]
    ports:
      - "${SHOP_BIND:-127.0.0.1}:${SHOP_PORT:-8080}:8080"
    depends_on: [setup]

  # Creates the users of the services, and fills the shelves. After an update, it grants new permissions and paths.
  setup:
    <<: *common
    command: [shop, setup, --store=http://node:2379, --secrets=/secrets]
    restart: on-failure
    environment: &logs
      LOG_FORMAT: ${LOG_FORMAT:-text}
    volumes:
      - setup-tmp:/tmp
      - setup:/secrets
      - balancer:/secrets/balancer
      - storefront:/secrets/storefront
      - admin:/secrets/admin
      - catalogue:/secrets/catalogue
      - catalogue-admin:/secrets/catalogue-admin
      - accounts:/secrets/accounts
      - orders:/secrets/orders
      - payments:/secrets/payments
    deploy:
      restart_policy:
        condition: on-failure

  storefront:
    <<: *service
    command: [shop, storefront]
    volumes: ["storefront:/run/secrets:ro", "storefront-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}
  admin:
    <<: *service
    command: [shop, admin]
    volumes: ["admin:/run/secrets:ro", "admin-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}
  catalogue:
    <<: *service
    command: [shop, catalogue]
    volumes: ["catalogue:/run/secrets:ro", "catalogue-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}
  catalogue-admin:
    <<: *service
    command: [shop, catalogue-admin]
    volumes: ["catalogue-admin:/run/secrets:ro", "catalogue-admin-tmp:/tmp"]
  accounts:
    <<: *service
    command: [shop, accounts]
    volumes: ["accounts:/run/secrets:ro", "accounts-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}
  orders:
    <<: *service
    command: [shop, orders]
    volumes: ["orders:/run/secrets:ro", "orders-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}
  payments:
    <<: *service
    command: [shop, payments]
    volumes: ["payments:/run/secrets:ro", "payments-tmp:/tmp"]
    deploy: {mode: replicated, replicas: 2}

  provider:
    <<: *common
    command: [shop, provider, --listen-provider=0.0.0.0:3900]
    environment: *logs
    volumes: ["provider-tmp:/tmp"]

volumes:
  data:
  setup:
  balancer:
  storefront:
  admin:
  catalogue:
  catalogue-admin:
  accounts:
  orders:
  payments:
  # The root file systems are read-only. Each service has its own /tmp, so that none can read the files of another.
  node-tmp:
  balancer-tmp:
  setup-tmp:
  storefront-tmp:
  admin-tmp:
  catalogue-tmp:
  catalogue-admin-tmp:
  accounts-tmp:
  orders-tmp:
  payments-tmp:
  provider-tmp:
