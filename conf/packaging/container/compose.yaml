# Three nodes and the dashboard on one host, for trying moonkeeper. See README.md.
x-container: &container
  image: moonkeeper
  pull_policy: never
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-node: &node
  <<: *container
  depends_on:
    setup: { condition: service_completed_successfully }
  environment:
    MOONKEEPER_JOIN_TOKEN: ${JOIN_TOKEN:-} # only for replacing a node
  stop_grace_period: 45s
  # The status 9 means that only redundancy is lost, as when another node is down.
  healthcheck:
    test: [CMD-SHELL, "moonkeeper status || [ $$? = 9 ]"]
    interval: 10s
    start_period: 30s

services:
  # Writes the configuration once, with a random secret. A cluster forms only before the deadline,
  # and only if all three nodes are empty.
  setup:
    <<: *container
    build: { context: ../../.., dockerfile: conf/packaging/container/Containerfile }
    # A new volume inherits the owner of this directory, which is the image's user.
    volumes: ["config:/var/lib/moonkeeper"]
    entrypoint: [sh, -ec]
    command:
      - |
        cd /var/lib/moonkeeper
        [ ! -s node.lua ] || exit 0
        cat >node.lua <<END
        return {
          cluster = "moonkeeper",
          members = {
            { id = "n1", peer = "n1:7118" },
            { id = "n2", peer = "n2:7118" },
            { id = "n3", peer = "n3:7118" },
          },
          client = "0.0.0.0:7117",
          peer = "0.0.0.0:7118",
          http = "0.0.0.0:7119",
          secret = "$$(head -c 32 /dev/urandom | base64)",
          bootstrap_until = "$$(date -u -d '+30 minutes' +%FT%TZ)",
        }
        END

  n1:
    <<: *node
    command: start --id n1 --host n1
    volumes: ["config:/etc/moonkeeper:ro", "n1:/var/lib/moonkeeper"]
  n2:
    <<: *node
    command: start --id n2 --host n2
    volumes: ["config:/etc/moonkeeper:ro", "n2:/var/lib/moonkeeper"]
  n3:
    <<: *node
    command: start --id n3 --host n3
    volumes: ["config:/etc/moonkeeper:ro", "n3:/var/lib/moonkeeper"]

  # Obtains a token through the socket of any running node, and prints the URL for the browser.
  dashboard:
    <<: *container
    depends_on: [n1, n2, n3]
    ports: ["127.0.0.1:7120:7120"]
    volumes: ["n1:/n1:ro", "n2:/n2:ro", "n3:/n3:ro"]
    entrypoint: [sh, -ec]
    command:
      - |
        users() { moonkeeper users "$$@" -o simple -e /n1/client.sock,/n2/client.sock,/n3/client.sock; }
        until users remove dashboard && users add dashboard --admin >/tmp/token; do
          sleep 1
        done
        exec moonkeeper ui --publish --port 7120 --token-file /tmp/token

volumes: { config: {}, n1: {}, n2: {}, n3: {} }
