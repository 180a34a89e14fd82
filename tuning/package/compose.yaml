# Three nodes with TLS and logins. Build the image `annulus` from Containerfile, then run in this directory:
#
#   mkdir -m 700 secrets && (umask 022 && openssl rand -hex 32 >secrets/cluster-secret)
#   docker compose up --detach --wait
#   docker compose exec annulus-1 annulus status
#
# Compose keeps the owner and the mode of the file, so it must be readable by user 999; the directory protects it.
name: annulus

x-environment: &environment
  ANNULUS_CLUSTER_SECRET_FILE: /run/secrets/cluster-secret
  ANNULUS_JOIN: annulus-1:7301,annulus-2:7301,annulus-3:7301
  # The nodes share one host. By default, each would use all its cores and half of its memory.
  ANNULUS_SHARDS: "1"
  ANNULUS_MEMORY: 1GiB

x-node: &node
  image: annulus
  restart: unless-stopped
  # A node stops within 10 s.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # For the temporary files of `annulus restore`.
  tmpfs: [/tmp]
  secrets: [cluster-secret]

services:
  annulus-1:
    <<: *node
    environment: { <<: *environment, ANNULUS_ADVERTISE: annulus-1 }
    volumes: ["annulus-1:/var/lib/annulus"]
  annulus-2:
    <<: *node
    environment: { <<: *environment, ANNULUS_ADVERTISE: annulus-2 }
    volumes: ["annulus-2:/var/lib/annulus"]
  annulus-3:
    <<: *node
    environment: { <<: *environment, ANNULUS_ADVERTISE: annulus-3 }
    volumes: ["annulus-3:/var/lib/annulus"]

volumes:
  annulus-1:
  annulus-2:
  annulus-3:

secrets:
  cluster-secret:
    file: ./secrets/cluster-secret
