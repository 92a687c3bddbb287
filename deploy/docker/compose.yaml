# Three lock servers on one machine, for development. They fail together, so give each server in production a
# machine of its own.
#
#   docker compose up --detach            # from this folder
#   docker compose run --rm provision     # once, after the volumes were created
#
# Programs in this network have the same variables as `provision`. Programs on this machine have them too, with
# 127.0.0.1 and the ports 6381 to 6383 in the URLs.

name: locks

services:
  locks-1:
    image: &image valkey/valkey:9.2
    command: &command [valkey-server, /etc/redis/redis.conf]
    working_dir: &data /var/lib/redis # `dir` in redis.conf. The image gives this folder to its user `valkey`.
    restart: unless-stopped
    ports: ["127.0.0.1:6381:6379"]
    volumes:
      - &config ../redis/redis.conf:/etc/redis/redis.conf:ro
      - &users ./users.acl:/etc/redis/users.acl:ro # Its password is public, so the ports stay on 127.0.0.1.
      - locks-1:/var/lib/redis

  locks-2:
    image: *image
    command: *command
    working_dir: *data
    restart: unless-stopped
    ports: ["127.0.0.1:6382:6379"]
    volumes: [*config, *users, "locks-2:/var/lib/redis"]

  locks-3:
    image: *image
    command: *command
    working_dir: *data
    restart: unless-stopped
    ports: ["127.0.0.1:6383:6379"]
    volumes: [*config, *users, "locks-3:/var/lib/redis"]

  # Lets new servers grant locks at once. Without it they do so 30 seconds after the first connection. The profile keeps it out of
  # `docker compose up`, because servers that lost their data may have forgotten locks.
  provision:
    profiles: [provision]
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    command: [provision]
    environment:
      REDLOCK_SERVERS: "redis://locker:change-me@locks-1,redis://locker:change-me@locks-2,redis://locker:change-me@locks-3"
      REDLOCK_KEY_PREFIX: "locks:"
      REDLOCK_FLEET: compose

# Locks need no volume. The fencing counters do, if all three servers restart at once.
volumes:
  locks-1:
  locks-2:
  locks-3:
