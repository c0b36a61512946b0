# The library in containers. `docker compose up` builds the image if there is none; http://127.0.0.1:8080 is the balancer.
#
#   docker compose run --rm setup library login on     changes need a login; prints the password of the librarians
#
# Each service has a volume that contains only its own password for the store. Volumes belong to one machine: for several, create a
# Swarm secret from each password, and use it instead of the volume.

x-common: &common
  image: ${LIBRARY_IMAGE:-quorate-examples}
  restart: unless-stopped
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
    LISTEN: 0.0.0.0:3000
    SECRETS: /run/secrets
    AFTER_SETUP: "true"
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
    volumes: ["data:/var/lib/quorate"]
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
      - --web-files=/=/usr/local/share/library
      - --access-log=-
      - --user=balancer
      - --password-file=/run/secrets/balancer
    volumes: ["balancer:/run/secrets:ro"]
    ports:
      - "${LIBRARY_BIND:-127.0.0.1}:${LIBRARY_PORT:-8080}:8080"
    depends_on: [setup]

  # Runs once: creates the users of the services, and keeps any data that the store already has.
  setup:
    <<: *common
    command: [library, setup]
    restart: on-failure
    environment:
      STORE: http://node:2379
      SECRETS: /secrets
    volumes:
      - setup:/secrets
      - balancer:/secrets/balancer
      - users:/secrets/users
      - books:/secrets/books
      - loans:/secrets/loans
    deploy:
      restart_policy:
        condition: on-failure

  users:
    <<: *service
    command: [library, users]
    volumes: ["users:/run/secrets:ro"]
  books:
    <<: *service
    command: [library, books]
    volumes: ["books:/run/secrets:ro"]
  loans:
    <<: *service
    command: [library, loans]
    volumes: ["loans:/run/secrets:ro"]

volumes:
  data:
  setup:
  balancer:
  users:
  books:
  loans:
