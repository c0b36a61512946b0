# Compose merges this file into docker-compose.yml. It is separate because `docker stack deploy` rejects `pull_policy`.
# The service `image` provides the image. Each of the others would report a failed pull before the first build.
services:
  node: {pull_policy: never}
  balancer: {pull_policy: never}
  setup: {pull_policy: never}
  storefront: {pull_policy: never}
  admin: {pull_policy: never}
  catalogue: {pull_policy: never}
  catalogue-admin: {pull_policy: never}
  accounts: {pull_policy: never}
  orders: {pull_policy: never}
  payments: {pull_policy: never}
  provider: {pull_policy: never}
