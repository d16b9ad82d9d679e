# Three nodes on one machine, for trying Quorate. See docs/kubernetes.md.
x-node: &node
  image: ${QUORATE_IMAGE:-quorate}
  # The first node to start generates the shared secret.
  command:
    - sh
    - -ec
    - |
      cd /etc/quorate/secrets
      flock . sh -c 'umask 077; [ -s secret ] || head -c 32 /dev/urandom | base64 >secret'
      exec hanode run --container --config /etc/quorate/hanode.toml
  cap_drop: [ALL]
  security_opt: [no-new-privileges, seccomp=seccomp.json]
  shm_size: 256m
  # For the switchover and the shutdown checkpoint.
  stop_grace_period: 180s
  healthcheck:
    test: [CMD, curl, -fs, "http://127.0.0.1:8008/readiness"]
    interval: 5s

services:
  n1:
    <<: *node
    environment: {QUORATE_NODE_ID: "1", QUORATE_HOST: n1}
    ports: ["127.0.0.1:6501:6432", "127.0.0.1:8501:8008"]
    volumes: ["n1:/var/lib/quorate", "secrets:/etc/quorate/secrets"]
  n2:
    <<: *node
    environment: {QUORATE_NODE_ID: "2", QUORATE_HOST: n2}
    ports: ["127.0.0.1:6502:6432", "127.0.0.1:8502:8008"]
    volumes: ["n2:/var/lib/quorate", "secrets:/etc/quorate/secrets"]
  n3:
    <<: *node
    environment: {QUORATE_NODE_ID: "3", QUORATE_HOST: n3}
    ports: ["127.0.0.1:6503:6432", "127.0.0.1:8503:8008"]
    volumes: ["n3:/var/lib/quorate", "secrets:/etc/quorate/secrets"]

volumes:
  n1:
  n2:
  n3:
  secrets:
