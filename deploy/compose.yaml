# Three nodes in containers on one machine, for a first look: docker compose up --build
# Clients reach them at http://localhost:4000. Put the nodes of a real cluster on different machines.
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: sagedb:0.2.0
  restart: unless-stopped
  stop_grace_period: 30s
  mem_limit: 1g # the server uses half of it

services:
  m1:
    <<: *node
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m1:4000 --data=/data --insecure
    ports: ["127.0.0.1:4000:4000"]
    volumes: ["m1:/data"]
  m2:
    <<: *node
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m2:4000 --data=/data --insecure
    volumes: ["m2:/data"]
  m3:
    <<: *node
    command: node --join=m1:4000,m2:4000,m3:4000 --advertise=m3:4000 --data=/data --insecure
    volumes: ["m3:/data"]

volumes:
  m1:
  m2:
  m3:
