# Compose merges this file into docker-compose.yml. It is separate because `docker stack deploy` rejects `pull_policy`.
# The service `image` provides the image. Each of the others would report a failed pull before the first build.
services:
  kv-node: {pull_policy: never}
  loadbalancer: {pull_policy: never}
  webapp: {pull_policy: never}
  console: {pull_policy: never}
