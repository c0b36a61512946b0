# Compose merges this file into docker-compose.yml. It is separate because `docker stack deploy` rejects `pull_policy`.
# The service `image` provides the image. Each of the others would report a failed pull before the first build.
services:
  node: {pull_policy: never}
  balancer: {pull_policy: never}
  setup: {pull_policy: never}
  users: {pull_policy: never}
  books: {pull_policy: never}
  loans: {pull_policy: never}
