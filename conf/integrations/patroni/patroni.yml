# Adjust the name, addresses and passwords for each host.
scope: main
name: pg1

restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.1:8008

# Must match the --http address of `moonkeeper run` in patroni.service.
etcd3:
  host: 127.0.0.1:2379
  username: patroni
  password: mk_...

# Only the "testing" driver of Patroni accepts a pipe as the watchdog device.
watchdog:
  mode: required
  driver: testing
  device: /run/patroni/watchdog
  safety_margin: -1

bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
      parameters:
        wal_log_hints: "on"
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.0.0.1:5432
  data_dir: /var/lib/postgresql/patroni
  bin_dir: /usr/lib/postgresql/17/bin
  # samenet matches directly connected subnets, including this host, which Patroni requires.
  pg_hba:
    - local all all peer
    - host all all samenet scram-sha-256
    - host replication replicator samenet scram-sha-256
  authentication:
    superuser: { username: postgres, password: ... }
    replication: { username: replicator, password: ... }
