# The scenario that follows docs/replace-redis.md, with real Docker. ./run sources this file inside its namespaces. Both app1
# and app2 run two projects, which are copies of the directory compose. Their visitors connect from m1.

projects=(shop blog)
declare -A redis_service=([shop]=redis [blog]=cache)
declare -A redis_password=([shop]='' [blog]=hunter2)
declare -A redis_port=([shop]=6379 [blog]=6380)
declare -A web_port=([shop]=9000 [blog]=9001)

# on_both FUNCTION [ARGUMENT...] runs a function concurrently for app1 and app2, which become its first argument.
on_both() {
  "$1" app1 "${@:2}" &
  local first=$!
  "$1" app2 "${@:2}"
  wait $first
}

# for_projects FUNCTION runs FUNCTION MACHINE PROJECT for each project on both machines.
for_projects() {
  local project
  for project in "${projects[@]}"; do on_both "$1" "$project"; done
}

put_file() { on "$1" install -D -m "${3:-644}" /dev/stdin "$2"; }

# install_downloaded MACHINE PATTERN installs some of the Debian packages that ./run has downloaded.
install_downloaded() {
  tar c -C "$packages" docker | on "$1" tar x
  succeeds "$1" "dpkg --install docker/$2.deb; rm -r docker"
}

install_docker() {
  # A machine's root is already an overlay, and it can neither load modules nor change kernel settings.
  put_file "$1" /etc/docker/daemon.json <<<'{"storage-driver": "vfs", "exec-opts": ["native.cgroupdriver=cgroupfs"]}'
  put_file "$1" /etc/systemd/system/containerd.service.d/machine.conf <<END
[Service]
ExecStartPre=
OOMScoreAdjust=0
END
  put_file "$1" /etc/systemd/system/docker.service.d/machine.conf <<END
[Service]
ExecStartPre=mount --bind /proc/sys/net /proc/sys/net
ExecStartPre=mount -o remount,bind,rw /proc/sys/net
END
  on "$1" 'rm -rf /var/lib/{docker,containerd} /root/.docker' # The host's own containers must not start here.

  install_downloaded "$1" '*'
  put_file "$1" /usr/local/lib/docker/cli-plugins/docker-compose 755 <"$(command -v docker-compose)"
  succeeds "$1" systemctl enable --now docker
  succeeds "$1" bash -s "$(command -v redis-server)" "$redis_cli" <deploy/test/machines/compose/images
}

copy_project() {
  tar c -C deploy/test/machines/compose compose.yaml app | on "$1" "mkdir $2; tar x -C $2; chmod -R a+rX $2"
  put_file "$1" "$2/.env" <<END
PASSWORD=${redis_password[$2]}
REDIS_PORT=${redis_port[$2]}
WEB_PORT=${web_port[$2]}
END
  on "$1" "sed -i s/SERVICE/${redis_service[$2]}/ $2/compose.yaml; find $2 -type f | xargs sha256sum >$2.sums"
}

# page MACHINE PROJECT NAME BODY requests a page from PHP-FPM, and prints the response only if it is a failure.
page() {
  local response
  response=$(printf %s "$4" | on m1 "REQUEST_METHOD=PUT SCRIPT_FILENAME=/app/$3.php CONTENT_LENGTH=${#4}" \
    timeout 60 cgi-fcgi -bind -connect "10.0.0.${1#app}:${web_port[$2]}" 2>&1) || true
  [[ $response != *'ok as www-data' ]] || return 0

  echo "$3 of $2 on $1: $response"
  return 1
}

# visit MACHINE PROJECT saves a session and enqueues a job, and records them if both were acknowledged.
visit() {
  local id=$2-$1-${EPOCHREALTIME/[.,]/-}
  page "$1" "$2" visit "$id" && echo "$id" >>"$work/written"
}

await_site() { await "$2 serves on $1" visit "$1" "$2"; }
verify_site() { await "$2 has all sessions and jobs on $1" page "$1" "$2" verify "$(grep "^$2-" "$work/written")"; }

# compose_guide PROJECT TEXT prints the guide's code block that contains TEXT, adapted to a project.
compose_guide() {
  echo "cd $1"
  code_block docs/replace-redis.md "$2" 'Docker Compose' | sed -E "s/shop/$1/g; s/(--compose|-q|logs) redis/\1 ${redis_service[$1]}/"
}

# redis_container MACHINE PROJECT TEMPLATE inspects the container of the Redis service.
redis_container() { on "$1" "docker inspect --format '$3' $2-${redis_service[$2]}-1"; }
redis_address() { redis_container "$1" "$2" '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}'; }
auth_flags() { echo "${redis_password[$1]:+--no-auth-warning -a ${redis_password[$1]}}"; }

# ask_service MACHINE PROJECT COMMAND... sends a command from the host to the Redis service.
ask_service() { on "$1" timeout 60 "$redis_cli" -e -h "$(redis_address "$1" "$2")" "$(auth_flags "$2")" "${@:3}"; }

# start_on_redis PROJECT leaves sessions, finished jobs and waiting jobs in app1's real Redis.
start_on_redis() {
  succeeds app1 "cd $1; docker compose up -d"
  await_site app1 "$1"
  verify_site app1 "$1"

  succeeds app1 "cd $1; docker compose stop worker"
  for _ in {1..10}; do visit app1 "$1"; done

  # Other hosts can reach the published port until the switch.
  expect '^OK' m1 "$redis_cli -h 10.0.0.1 -p ${redis_port[$1]} $(auth_flags "$1") set canary secret-of-$1"
}

install_relay() {
  local flag=--compose-no-password
  if [ -n "${redis_password[$2]}" ]; then
    flag=--compose-password-file
    put_file "$1" "$2/password.txt" 600 <<<"${redis_password[$2]}"
  fi
  succeeds "$1" "$(compose_guide "$2" $flag)"
}

copy_from_redis() {
  succeeds app1 "$(compose_guide "$1" 'compose stop')"
  succeeds app1 "export REDIS_FROM_PASSWORD=${redis_password[$1]}; $(compose_guide "$1" 'redis copy')"
}

# Compose starts the other services only after the relay has passed the project's own health check.
start_on_relay() {
  expect 'relay started' "$1" "$(compose_guide "$2" 'compose logs')"
  [ "$(redis_container "$1" "$2" '{{.State.Health.Status}}')" = healthy ] || fail "$2's relay on $1 is not healthy"
  succeeds "$1" sha256sum --check "$2.sums"
  await_site "$1" "$2"
}

local_reads() {
  request "https://10.0.0.${1#app}:8080/metrics" |
    awk '/^understudy_read_lease_reads_total.*path="local"/ { n += $2 } END { print n + 0 }'
}

# The node does not see the reads that the proxy serves from its cache.
reads_locally() {
  local before count hits_before hits
  hits_before=$(cache_hits "$1" "$2")
  before=$(local_reads "$1")
  ask_service "$1" "$2" -r 200 get canary >/dev/null
  hits=$(($(cache_hits "$1" "$2") - hits_before))
  count=$(($(local_reads "$1") - before + hits))
  echo "$count of 200 reads were local, and $hits were cached"
  [ $count -ge 180 ] && [ $hits -ge 100 ]
}

# The machines take turns, so that neither counts the other's reads.
check_local_reads() {
  local m project
  for m in app1 app2; do
    for project in "${projects[@]}"; do await "$project reads locally on $m" reads_locally $m "$project"; done
  done
}

check_relay_password() {
  local cli
  cli="$redis_cli -h $(redis_address "$1" blog)"
  expect '^NOAUTH' "$1" "$cli get canary"
  expect '^WRONGPASS' "$1" "$cli auth hunter3"
  expect '^NOAUTH' "$1" "$cli -a hunter3 get canary"
}

# check_relay_isolation MACHINE attacks shop, which has no password to protect it.
check_relay_isolation() {
  local address get curl
  address=$(redis_address "$1" shop)

  # Docker drops the packets of another project, and of a host that routes them to the container.
  get="-h $address get canary"
  expect '^secret-of-shop' "$1" "docker run --rm --network shop_default redis timeout 60 redis-cli $get"
  expect '^status 124' "$1" "docker exec blog-cache-1 timeout 3 redis-cli $get || echo status \$?"
  [ "$(ask_service "$1" blog get canary)" = secret-of-blog ] || fail "the projects share their keys"
  ip -n m1 route replace "$address" via "10.0.0.${1#app}"
  expect '^status 124' m1 "timeout 3 $redis_cli $get || echo status \$?"

  expect 'Connection refused' m1 "! $redis_cli -h 10.0.0.${1#app} -p ${redis_port[shop]} get canary"

  # The proxy's other listeners would serve this key, or ask for a password.
  succeeds "$1" understudy put --map shop plain secret-of-shop
  curl="curl -sS -m 20 -H Host:localhost http://$address:6379/v1/kv/plain"
  expect '"status":404' "$1" "$curl"
  succeeds "$1" "! $curl --http2-prior-knowledge"
}

# keep_visiting MACHINE PROJECT records the visits that fail, until $work/visiting is removed.
keep_visiting() {
  while [ -e "$work/visiting" ]; do
    visit "$1" "$2" >>"$work/failures.$1" || true
    sleep 0.1
  done
}

# is_in_sync PROJECT [PRIMARY]
is_in_sync() { status_has "^$1 .*${2:-} +yes +app1, app2 +possible"; }
move_primary() { status_has "^$2 .* $1 +yes " || on m1 understudy switchover --to "$1"; }

# under_visits COMMAND MACHINE makes a machine the primary, and disrupts it with COMMAND while both machines have
# visitors. No acknowledged visit may be lost, and none may fail on the other machine.
under_visits() {
  local project pid other visitors=()
  other=$(other_than "$2")
  for project in "${projects[@]}"; do
    await "$2 is the primary of $project" move_primary "$2" "$project"
    await "$project is in sync" is_in_sync "$project" "$2"
  done

  rm -f "$work"/failures.*
  touch "$work/visiting"
  for project in "${projects[@]}"; do
    on_both keep_visiting "$project" &
    visitors+=($!)
  done
  for_projects await_site

  "$1" "$2"
  for_projects await_site
  rm "$work/visiting"
  for pid in "${visitors[@]}"; do wait "$pid"; done

  [ ! -s "$work/failures.$other" ] || fail "a visit failed: $(cat "$work/failures.$other")"
  for_projects verify_site
  for project in "${projects[@]}"; do await "$project is in sync" is_in_sync "$project"; done
}

cut_power_at_docker_host() {
  local project
  power_off "$1"
  for project in "${projects[@]}"; do visit "$(other_than "$1")" "$project"; done
  verify_wiki "$(other_than "$1")"
  power_on "$1"
}

reboot_docker_host() {
  local project other
  other=$(other_than "$1")
  for project in "${projects[@]}"; do ask_service "$other" "$project" del clean-stops >/dev/null; done

  shut_down "$1"
  for project in "${projects[@]}"; do
    [ "$(ask_service "$other" "$project" get clean-stops)" = 1 ] || fail "$project's worker lost Redis while it stopped"
  done
  power_on "$1"
}

upgrade_docker_host() {
  local proxy relay main_pid='systemctl show --value --property MainPID understudy-proxy@shop'
  proxy=$(on "$1" "$main_pid")
  relay=$(redis_container "$1" shop '{{.State.Pid}}')

  succeeds "$1" "dpkg --install understudy_${next_version}_*.deb" </dev/null
  await "$1 runs $next_version" runs_version "$1" $next_version
  [ "$(on "$1" "$main_pid")" != "$proxy" ] || fail "the proxy on $1 has not restarted"
  [ "$(redis_container "$1" shop '{{.State.Pid}}')" = "$relay" ] || fail "the relay on $1 has restarted"
}

# The project wiki has its own override, an --env-file and two Redis services, and belongs to another account.
start_wiki() {
  put_file "$1" wiki/compose.yaml <<'END'
x-redis: &redis {image: redis, restart: always, command: redis-server --protected-mode no, labels: {site: "${SITE:?}"}}
services: {queue: *redis, cache: *redis}
END
  put_file "$1" wiki/compose.override.yaml 640 <<<'services: {cache: {labels: {own: kept}}}'
  put_file "$1" wiki/site.env <<<SITE=live
  succeeds "$1" 'cd wiki; chown -R nobody .; cp compose.override.yaml original; docker compose --env-file site.env up -d'
}

in_wiki='cd wiki; export COMPOSE_ENV_FILES=site.env'

# wiki_guide SERVICE TEXT prints the guide's code block that contains TEXT, adapted to one of wiki's services.
wiki_guide() {
  echo "$in_wiki"
  code_block docs/replace-redis.md "$2" 'Docker Compose' | sed -E "s/shop/wiki-$1/g; s/(--compose|-q|logs|(BEGIN|END) understudy) redis/\1 $1/g"
}

# ask_wiki MACHINE SERVICE COMMAND REPLY
ask_wiki() { [ "$(on "$1" "docker exec wiki-$2-1 redis-cli $3")" = "$4" ]; }

verify_wiki() {
  local service
  for service in queue cache; do await "wiki's $service has its key on $1" ask_wiki "$1" $service 'get name' $service; done
  expect '^live kept' "$1" "docker inspect -f '{{.Config.Labels.site}} {{.Config.Labels.own}}' wiki-cache-1"
}

switch_wiki() {
  local service
  on_both start_wiki
  expect 'SITE is missing a value' app1 'cd wiki; ! understudy proxy --install wiki --compose cache --compose-no-password'

  for service in queue cache; do
    await "wiki's $service runs" ask_wiki app1 $service "set name $service" OK
    on_both succeeds "$(wiki_guide $service --compose-no-password)"
    succeeds app1 "$(wiki_guide $service 'redis copy')"
  done
  on_both succeeds "$(wiki_guide cache 'compose logs')"
  on_both verify_wiki
}

remove_wiki() {
  local service
  succeeds "$1" "$in_wiki; docker compose down"
  for service in queue cache; do succeeds "$1" "$(wiki_guide $service 'sed -zi')"; done
  expect '^nobody 640' "$1" "cd wiki; cmp original compose.override.yaml && stat -c '%U %a' compose.override.yaml"
}

# Debian's Docker has the classic builder, which the tests with Podman do not cover.
build_image_without_buildkit() {
  local arch
  arch=$(dpkg --print-architecture)
  put_file app1 deploy/container/Containerfile <deploy/container/Containerfile
  tar c -C "$packages" "understudy_${version}_linux_$arch.tar.gz" | on app1 'mkdir dist; tar x -C dist'
  on app1 'cd dist; sha256sum * >SHA256SUMS'

  succeeds app1 "$(code_block deploy/container/README.md 'podman build' |
    sed "/^go run/d; s/go env GOARCH/echo $arch/; s/podman/DOCKER_BUILDKIT=0 docker/")"
  expect $version app1 docker run --rm --volume state:/data localhost/understudy understudy version
  expect '^65532$' app1 stat --format %u /var/lib/docker/volumes/state/_data
}

# watch_proxies records every state that the status reports, from now on. m1 must not reboot.
watch_proxies() {
  put_file m1 watch <<'END'
while sleep 2; do understudy status -o json | grep '"state":' | sort -u >>/srv/states; done
END
  succeeds m1 systemd-run --unit watch sh /srv/watch
}

# all_serve COUNT reports whether that many proxies have passed their checks.
all_serve() {
  local count='import json, sys
print(sum(p["state"] == "serving" for n in json.load(sys.stdin)["nodes"] for p in n.get("proxies", [])))'
  [ "$(on m1 understudy status -o json | python3 -c "$count")" = "$1" ]
}

# check_never_blamed COUNT requires that all proxies serve, and that none has been unused or rejecting since watch_proxies.
check_never_blamed() {
  await "$1 proxies serve" all_serve "$1"
  await "the status has been recorded" on m1 grep serving states
  succeeds m1 'systemctl is-active watch; ! grep -E "unused|rejecting" states'
}

restart_project() {
  succeeds "$1" "cd $2; docker compose down; docker compose up -d"
  await_site "$1" "$2"
}

worker_restarts() { on "$1" "docker inspect --format '{{.RestartCount}}' blog-worker-1"; }

# without_failures MACHINES COMMAND... runs COMMAND while blog has visitors on the machines. No visit may fail, and no
# worker may crash, as it does at any error.
without_failures() {
  local m pid visitors=()
  local -A before
  rm -f "$work"/failures.*
  touch "$work/visiting"
  for m in $1; do
    before[$m]=$(worker_restarts "$m")
    keep_visiting "$m" blog &
    visitors+=($!)
  done

  "${@:2}"
  sleep 6 # The proxy may take a few seconds to close the connections of a revoked password.
  rm "$work/visiting"
  for pid in "${visitors[@]}"; do wait "$pid"; done

  ! grep . "$work"/failures.* || fail "a visit failed during ${*:2}"
  for m in $1; do [ "$(worker_restarts "$m")" = "${before[$m]}" ] || fail "the worker on $m crashed during ${*:2}"; done
}

# send_password MACHINE PASSWORD makes blog's web server and worker send another password.
send_password() {
  on "$1" "sed -i s/^PASSWORD=.*/PASSWORD=$2/ blog/.env"
  succeeds "$1" "$(compose_guide blog 'up -d --no-deps')"
}

# The old worker increments clean-stops only if none of its commands has failed.
switch_password() {
  ask_service "$1" blog del clean-stops >/dev/null
  send_password "$1" "$2"
  [ "$(ask_service "$1" blog get clean-stops)" = 1 ] || fail "the old worker on $1 failed"
  await_site "$1" blog
  [ "$(worker_restarts "$1")" = 0 ] || fail "the new worker on $1 crashed"
}

# A machine has no visitors while its web server is recreated, as if a load balancer had drained it.
change_compose_password() {
  local m old=${redis_password[blog]} new=correct-horse
  for m in app1 app2; do put_file $m blog/password.txt 600 <<<$new; done
  without_failures 'app1 app2' on_both succeeds "$(compose_guide blog 'rotate shop --compose-password-file')"

  for m in app1 app2; do without_failures "$(other_than $m)" switch_password $m $new; done
  redis_password[blog]=$new

  # The health check sends the password, so the relay is recreated at a quiet time. That disconnects the worker.
  on_both succeeds 'cd blog; docker compose stop worker; docker compose up -d'
  on_both await_site blog

  without_failures 'app1 app2' on_both succeeds "$(compose_guide blog 'rotate shop --finish')"
  for m in app1 app2; do
    expect '^WRONGPASS' $m "$redis_cli -h $(redis_address $m blog) auth $old"
    verify_site $m blog
  done
}

# The outage outlasts the two minutes after which a proxy could count as unused or rejecting. The workers keep logging in
# and failing. wiki has neither clients nor a health check, so for its proxies this is also an idle night.
stop_cluster_under_projects() {
  on_both succeeds systemctl stop understudy-node
  sleep 130
  on_both succeeds systemctl start understudy-node
  await_healthy
}

compose() {
  local m project
  local -A redis_password=([shop]='' [blog]=${redis_password[blog]}) # Later scenarios start with the original password.
  step "init, join and join, and both nodes install Docker"
  set_up
  password=$(on m1 understudy user add metrics --can read 2>/dev/null)
  on m1 understudy cluster ca >"$work/ca.pem"
  install_downloaded m1 'libfcgi*'
  on_both install_docker
  watch_proxies

  step "the image builds without BuildKit"
  build_image_without_buildkit

  step "two projects run on Redis, one of them with a password"
  for_projects copy_project
  for project in "${projects[@]}"; do start_on_redis "$project"; done

  step "they switch, and keep their sessions and jobs"
  for_projects install_relay
  for project in "${projects[@]}"; do copy_from_redis "$project"; done
  for_projects start_on_relay
  for_projects verify_site
  check_local_reads

  step "a wrong password, another project, another host and HTTP get no data"
  for m in app1 app2; do
    check_relay_password $m
    check_relay_isolation $m
  done

  step "a project with an override, an --env-file and two Redis services switches"
  switch_wiki

  step "power loss at the primary"
  under_visits cut_power_at_docker_host app1
  on_both verify_wiki
  check_local_reads

  step "the primary reboots"
  under_visits reboot_docker_host app2

  step "both machines upgrade the package"
  for m in app2 app1; do under_visits upgrade_docker_host $m; done
  check_local_reads

  step "a project restarts"
  on_both restart_project shop

  step "a password is changed under load"
  change_compose_password

  step "the cluster has a long outage, and a project is idle"
  stop_cluster_under_projects
  check_never_blamed 8
  for_projects await_site
  for_projects verify_site
  on_both verify_wiki
  on_both remove_wiki

  step "the proxies were watched, and never blamed"
  expect '^Proxies on app1' m1 understudy status
  succeeds m1 '! journalctl --unit understudy-monitor | grep "the proxy "'
}

# relay_runs MACHINE VERSION checks the program in one of wiki's containers.
relay_runs() { expect "understudy $2," "$1" '/proc/$(docker inspect -f {{.State.Pid}} wiki-cache-1)/exe --version'; }

# install_everywhere VERSION changes the version of the cluster's machines, one at a time.
install_everywhere() {
  local m
  for m in app2 m1 app1; do
    install $m "$1" '--yes --allow-downgrades'
    await "$m runs $1" runs_version $m "$1"
    await_healthy
  done
}

# old_compose mixes the versions of relays, proxies and nodes. It uses wiki, because an idle project shows no sign of life
# unless its relay does.
old_compose() {
  local redis_url
  step "set up $old_version with a project, and a proxy on a host outside the cluster"
  version=$old_version set_up
  on_both install_docker
  switch_wiki
  log_in
  new_machine web 6 $old_version
  copy_login shop
  install_proxy
  redis_url=$(sed -n 's/^REDIS_URL=//p' "$work/last")
  count_visit web 1
  watch_proxies

  step "the cluster is upgraded, and the containers keep running"
  install_everywhere $version
  on_both relay_runs $old_version
  on_both verify_wiki

  step "the outside host's old proxy restarts"
  succeeds web systemctl restart understudy-proxy@shop
  count_visit web 2

  step "the project is idle for three minutes"
  sleep 180
  check_never_blamed 4
  count_visit web 3

  step "the cluster is rolled back under new relays"
  on_both succeeds "$in_wiki; docker compose restart"
  on_both relay_runs $version
  install_everywhere $old_version
  on_both relay_runs $version
  on_both verify_wiki
  check_never_blamed 4
}
