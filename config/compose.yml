# Three nodes on one machine, for Docker Compose. They find each other by name, so their addresses may change.
#
#   export DYNAMIS_PASSWORD=… DYNAMIS_SECRET=…
#   docker compose -f config/compose.yml up --build --detach
#   redis-cli -p 7001 -a "$DYNAMIS_PASSWORD" SET greeting hello
#
# The console is at http://127.0.0.1:9121/. Containers on the same network can use node-1:26379, node-2:26379 and
# node-3:26379 as Sentinels for the master "mymaster". That port is not published, because it returns container addresses.
name: dynamis

x-node: &node
  image: dynamis
  # The first service builds the image for all three.
  pull_policy: never
  restart: unless-stopped
  # A node fsyncs all its data before it exits.
  stop_grace_period: 60s
  # The node sizes its caches and buffers to fit this limit; 256m is the minimum.
  mem_limit: 2g
  ulimits: { nofile: 65536 }
  # Restart the next node only while all are healthy. The image has no HTTP client, so Bash asks for /readyz.
  healthcheck:
    test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/9121 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 && grep -x ready <&3']
    interval: 5s
    timeout: 3s
    start_period: 1h
  command:
    - --seeds
    - node-1:16379,node-2:16379,node-3:16379
    - --sentinel-port=26379
    - --requirepass
    - ${DYNAMIS_PASSWORD:?set a password for clients}
    - --cluster-secret
    - ${DYNAMIS_SECRET:?set a secret for the nodes}

services:
  node-1:
    <<: *node
    build: { context: .., dockerfile: config/Dockerfile }
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:9121:9121"]
    volumes: [data-1:/data]
  node-2:
    <<: *node
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:9122:9121"]
    volumes: [data-2:/data]
  node-3:
    <<: *node
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:9123:9121"]
    volumes: [data-3:/data]

volumes:
  data-1:
  data-2:
  data-3:
