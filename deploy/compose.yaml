# Three nodes with Prometheus and Grafana on one machine, for evaluation and for testing applications. See README.md.
#   docker compose --file deploy/compose.yaml up --build --detach
#   docker compose --file deploy/compose.yaml exec n1 ostraka init --timeout 60

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]
  # Restarts are limited because a node that exits with code 2 or 4 is misconfigured or was removed. After a reboot, run `docker compose up` again.
  restart: on-failure:5
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-node: &node
  <<: *hardened
  image: ostraka
  depends_on: {certs: {condition: service_completed_successfully}}
  tmpfs: [/tmp] # SQLite's temporary files
  stop_grace_period: 90s
  ulimits: {nofile: 262144} # Each client connection needs a file descriptor.
  healthcheck: # It passes once `ostraka init` has formed the cluster.
    test: [CMD, python, /opt/ostraka/healthcheck.py, /readyz]
    interval: 5s
    timeout: 10s
    start_period: 60s

x-cluster: &cluster
  OSTRAKA_CLUSTER: compose
  OSTRAKA_MEMBERS: n1=n1:7501/n1:7401, n2=n2:7501/n2:7401, n3=n3:7501/n3:7401
  OSTRAKA_PLACEMENT_ADMIT: auto # A node whose volume was removed rejoins as its own replacement.
  # The command line in these containers acts as the admin.
  OSTRAKA_CERT: /etc/ostraka/certs/admin.crt
  OSTRAKA_KEY: /etc/ostraka/certs/admin.key

services:
  # Issues new certificates on each `up`, which running nodes reload automatically. The CA keys stay in a separate volume.
  # client.key is world-readable so that applications can run as any user.
  certs:
    <<: *hardened
    image: ostraka
    build: {context: .., dockerfile: deploy/container/Dockerfile}
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}
    entrypoint: [sh, -euc]
    command:
      - |
        cd /var/lib/ostraka
        ostraka certs . --node tls=n1,n2,n3 --client admin --client client
        cp ca.crt client-ca.crt tls.crt tls.key admin.crt admin.key client.crt client.key /etc/ostraka/certs
        chmod a+r /etc/ostraka/certs/client.key
    volumes: [authorities:/var/lib/ostraka, certs:/etc/ostraka/certs]

  n1:
    <<: *node
    environment:
      <<: *cluster
      OSTRAKA_NODE: n1
      OSTRAKA_ADVERTISE_CLIENT: n1:7401
      OSTRAKA_ADVERTISE_REPLICA: n1:7501
      OSTRAKA_ADVERTISE_HTTP: n1:9401
    ports: [127.0.0.1:9401:9401] # the status page
    volumes: [n1:/var/lib/ostraka, certs:/etc/ostraka/certs:ro]

  n2:
    <<: *node
    environment:
      <<: *cluster
      OSTRAKA_NODE: n2
      OSTRAKA_ADVERTISE_CLIENT: n2:7401
      OSTRAKA_ADVERTISE_REPLICA: n2:7501
      OSTRAKA_ADVERTISE_HTTP: n2:9401
    volumes: [n2:/var/lib/ostraka, certs:/etc/ostraka/certs:ro]

  n3:
    <<: *node
    environment:
      <<: *cluster
      OSTRAKA_NODE: n3
      OSTRAKA_ADVERTISE_CLIENT: n3:7401
      OSTRAKA_ADVERTISE_REPLICA: n3:7501
      OSTRAKA_ADVERTISE_HTTP: n3:9401
    volumes: [n3:/var/lib/ostraka, certs:/etc/ostraka/certs:ro]

  prometheus:
    <<: *hardened
    image: prom/prometheus:v3.5.0
    depends_on: {certs: {condition: service_completed_successfully}}
    ports: [127.0.0.1:9090:9090]
    volumes:
      - ./compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/ostraka.rules.yml:/etc/prometheus/ostraka.rules.yml:ro
      - certs:/etc/ostraka/certs:ro
      - prometheus:/prometheus

  grafana:
    <<: *hardened
    image: grafana/grafana:12.1.0
    ports: [127.0.0.1:3000:3000]
    # Anyone who can reach the port can view the dashboard. Grafana creates the user admin with the password admin, so both ways of
    # logging in with a password are disabled.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
    tmpfs: [/tmp]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/ostraka.json:/var/lib/grafana/dashboards/ostraka.json:ro
      - grafana:/var/lib/grafana

# Applications join the network `ostraka` and mount the volume `ostraka-certs`.
networks:
  default: {name: ostraka}

volumes:
  certs: {name: ostraka-certs}
  authorities:
  n1:
  n2:
  n3:
  prometheus:
  grafana:
