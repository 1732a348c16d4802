# The scenario in which Compose projects are started with lists of files, which skip the override. ./run sources this file
# inside its namespaces.

answers() { [ "$(on app1 "docker exec $1-redis-1 redis-cli $2")" = "$3" ]; }

# switch_listed PROJECT MAIN UP [VARIABLE] switches a project that has the files MAIN and live.yaml, and is always started
# with the command UP. Only the installer gets VARIABLE.
switch_listed() {
  local address
  step "  $3${4:+, and $4 for the installer}"
  put_file app1 "$1/$2" <<<'services: {redis: {image: redis, command: redis-server --protected-mode no, network_mode: bridge}}'
  put_file app1 "$1/live.yaml" <<<'services: {redis: {labels: {site: live}}}'
  succeeds app1 "cd $1; sha256sum *.yaml >sums; $3"
  await "$1's Redis runs" answers "$1" 'set name old' OK

  for _ in 1 2; do
    succeeds app1 "cd $1; ${4:-} understudy proxy --install $1 --compose redis --compose-no-password"
  done
  expect '^1$' app1 "cd $1; cat *.yaml | grep -c 'BEGIN understudy'"
  address=$(on app1 "docker inspect -f '{{.NetworkSettings.IPAddress}}' $1-redis-1")
  succeeds app1 understudy redis copy "redis://$address:6379" "/etc/understudy-proxy/$1/redis.env"

  succeeds app1 "cd $1; $3"
  await "$1 has its data" answers "$1" 'getset name new' old
  expect '^new$' app2 understudy get --map "$1" name

  # The way back restores the file, and the old Redis.
  succeeds app1 "cd $1; docker kill $1-redis-1; file=\$(grep -l BEGIN *.yaml)
    $(code_block docs/replace-redis.md 'sed -zi' | sed 's/compose.override.yaml/$file/g')
    sha256sum --check sums; $3"
  await "$1 runs Redis again" on app1 "docker logs $1-redis-1 | grep 'Ready to accept connections'"
  succeeds app1 "docker rm --force $1-redis-1"
}

compose_files() {
  step "init, join and join"
  set_up
  install_docker app1

  step "each project keeps its command"
  switch_listed flags compose.yaml 'docker compose -f compose.yaml -f live.yaml up -d'
  switch_listed named base.yaml 'docker compose -p named -f base.yaml -f live.yaml up -d'
  switch_listed single compose.yaml 'docker compose -f compose.yaml up -d' COMPOSE_FILE=compose.yaml
  put_file app1 dotenv/.env <<<COMPOSE_FILE=base.yaml:live.yaml
  switch_listed dotenv base.yaml 'docker compose up -d'
  switch_listed plain compose.yaml 'docker compose up -d'
}
