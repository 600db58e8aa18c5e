# shellcheck shell=bash
# Builds the image, and runs one node of deploy/compose.yaml.

export BUILDKIT_PROGRESS=plain

compose() { docker compose --progress plain --file deploy/compose.yaml --file /srv/one-node.yaml "$@"; }
in_node() { compose exec --no-TTY --env OSTRAKA_TIMEOUT=120 n1 "$@"; }
node_field() { docker inspect --format "{{$1}}" deploy-n1-1; }
has_restarted() { [ "$(node_field .RestartCount) $(node_field .State.Health.Status)" = '1 healthy' ]; }

build_the_image() {
  systemctl start docker
  docker --version
  version=$(sed -n 's/^ARG PYTHON=//p' deploy/container/Dockerfile)
  "python$version" --version
  base=python:$version-slim
  docker image inspect "$base" &>/dev/null || docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' /srv/image.tar "$base"
  build=$(grep -o 'docker build .*' deploy/container/Dockerfile)
  $build
}

start_a_node() {
  cat >/srv/one-node.yaml <<'YAML'
services:
  n1:
    environment: {OSTRAKA_MEMBERS: "n1=n1:7501/n1:7401"}
    healthcheck: {interval: 30s, timeout: 120s, start_period: 300s, start_interval: 20s}
YAML
  compose down --volumes
  compose up --no-build --pull never --detach n1
  in_node ostraka init
  in_node ostraka put greeting hello
}

restart_after_a_crash() {
  pid=$(node_field .State.Pid)
  [ "$pid" != 0 ]
  kill -KILL "$pid"
  eventually has_restarted
  [ "$(in_node ostraka get greeting)" = hello ]
}

back_up_and_upload() {
  in_node sh -ec 'mkdir /tmp/local /tmp/remote
    BACKUP_REMOTE=:local:/tmp/remote /opt/ostraka/backup.sh /tmp/local 1
    cmp /tmp/local/*.db /tmp/remote/*.db'
}

stop_gracefully() {
  compose stop n1
  [ "$(node_field .State.ExitCode)" = 0 ]
}

step build_the_image
if docker image inspect ostraka >/dev/null; then
  step start_a_node
  step restart_after_a_crash
  step back_up_and_upload
  step stop_gracefully
  compose logs --no-color --tail 40
fi
finish
