# A server and two workers: run `docker compose up` in this directory. See docs/how-to/containers.md.
name: blixard

x-container: &container
  image: localhost/blixard
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  tmpfs: ["/tmp:exec,mode=1777"]
  restart: unless-stopped
  # Sandboxes need the last three options, to create namespaces and to mount their own /proc.
  security_opt:
    - no-new-privileges
    - seccomp=seccomp.json
    - systempaths=unconfined
    - apparmor=${APPARMOR_PROFILE:-unconfined}

services:
  tokens:
    <<: *container
    build: {context: .., dockerfile: deploy/Dockerfile, target: "${IMAGE_TARGET:-standalone}"}
    command: [token, generate, --file, /secrets/owner/token, --file, /secrets/worker/token]
    restart: "no"
    network_mode: none
    security_opt: [no-new-privileges]
    volumes: ["owner-token:/secrets/owner", "worker-token:/secrets/worker"]

  server:
    <<: *container
    command: [serve, --host, 0.0.0.0, --no-worker]
    depends_on:
      tokens: {condition: service_completed_successfully}
    environment:
      BLIXARD_SERVER__DECLARED_TOKENS: >-
        [{"name": "owner", "role": "owner", "file": "/secrets/owner/token"},
         {"name": "worker", "role": "worker", "namespace": "*", "file": "/secrets/worker/token"}]
      BLIXARD_LEASES__DURATION: 60s  # Running jobs survive a restart of the server.
      BLIXARD_SERVER__SHUTDOWN_GRACE: 5m  # It waits only for workers that are stopping too.
    volumes: ["data:/var/lib/blixard", "owner-token:/secrets/owner:ro", "worker-token:/secrets/worker:ro"]
    ports: ["127.0.0.1:${SERVER_PORT:-3020}:3020"]
    stop_grace_period: 5m30s
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:3020/api/v1/health/ready')"]
      interval: 10s
      start_period: 1m

  worker:
    <<: *container
    command: [worker, --slots, "2", --sandboxes, "${WORKER_SANDBOXES:-0}"]
    depends_on: [server]
    environment:
      BLIXARD_SERVER: http://server:3020
      BLIXARD_SERVER__TOKEN_FILE: /secrets/worker/token
      BLIXARD_SERVER__SHUTDOWN_GRACE: 5m
    volumes: [/var/lib/blixard, "worker-token:/secrets/worker:ro"]
    stop_grace_period: 5m30s
    deploy:
      replicas: 2
      resources: {limits: {memory: 2560m}}

volumes:
  data:
  owner-token:
  worker-token:
