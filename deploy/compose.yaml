# Three nodes in containers on one machine, for a first look: docker compose up --build
# Clients reach them at localhost:4000, 4001 and 4002. Put the nodes of a real cluster on different machines.
x-node: &node
  image: sagedb:0.7.0
  pull_policy: never # m1 builds it
  restart: unless-stopped
  stop_grace_period: 30s
  mem_limit: 1g # the server uses half of it

# For Sentinel clients, give each node another --sentinel-port, and publish it under the same number.
# Those in other containers need the internal names: remove --redis-announce for them.
services:
  m1:
    <<: *node
    build:
      context: ..
      dockerfile: deploy/Containerfile
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m1:4000 --redis-announce=127.0.0.1:4000 --data=/data --insecure
    ports: ["127.0.0.1:4000:4000"]
    volumes: ["m1:/data"]
  m2:
    <<: *node
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m2:4000 --redis-announce=127.0.0.1:4001 --data=/data --insecure
    ports: ["127.0.0.1:4001:4000"]
    volumes: ["m2:/data"]
  m3:
    <<: *node
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m3:4000 --redis-announce=127.0.0.1:4002 --data=/data --insecure
    ports: ["127.0.0.1:4002:4000"]
    volumes: ["m3:/data"]

volumes:
  m1:
  m2:
  m3:
