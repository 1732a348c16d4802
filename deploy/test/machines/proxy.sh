# The packaged proxy on an application's host, as in docs/proxy.md. ./run sources this file inside its namespaces.

proxy_url=http://127.0.0.1:7379/v1/kv
proxy_password=/var/lib/understudy-proxy/shop/local-password

install_proxy() { succeeds web "$(code_block docs/proxy.md 'install --login shop.login' | sed -n 's/^\$ //p')"; }
copy_login() { on m1 cat "$1.login" | on web "umask 077; cat >$1.login"; }
proxy_property() { on web systemctl show --value --property "$2" "understudy-proxy@$1"; }

# as_proxy INSTANCE COMMAND runs a command with the instance's accounts and its view of the file system.
as_proxy() {
  local pid uid
  pid=$(proxy_property "$1" MainPID)
  uid=$(on web stat --format %u "/proc/$pid")
  on web nsenter --target "$pid" --mount setpriv --reuid "$uid" --regid "$uid" --groups understudy-proxy "${@:2}"
}

# increment_while FILE increments a key with a new connection for each request and no retries, and prints the sums.
increment_while() {
  local password
  password=$(on web tail -n 1 $proxy_password)
  while [ -e "$1" ]; do
    # The fragment is not sent. It makes one curl process send 50 requests.
    nsenter --net=/run/netns/web curl --noproxy '*' -sS --fail-with-body --fail-early -m 15 -u "app:$password" \
      --header 'Connection: close' --write-out '\n' -X POST "$proxy_url/count?increment=1#[1-50]" || return
  done
}

# under_increments COMMAND runs four clients during COMMAND. No request may fail, and each sum must be returned once.
under_increments() {
  local running client clients=() before count
  running=$(mktemp -p "$work")
  before=$(wc -l <"$work/written")
  for client in 1 2 3 4; do
    increment_while "$running" >"$work/sums.$client" &
    clients+=($!)
  done
  for client in 1 2 3 4; do await "client $client has started" test -s "$work/sums.$client"; done

  "$@"
  rm "$running"
  for client in "${clients[@]}"; do wait "$client" || fail "a request failed during $1"; done

  cat "$work"/sums.* | grep . >>"$work/written"
  rm "$work"/sums.*
  count=$(on m1 understudy get count)
  sort -n "$work/written" | cmp - <(seq "$count") || fail "the sums are not 1 to $count"
  step "  $((count - before)) increments"
}

start_proxy() {
  expect 'Job for understudy-proxy@shop.service failed' web '! systemctl start understudy-proxy@shop'
  await "the missing file is logged" proxy_has_logged 'shop/login: no such file'
  on web install -m 600 shop.login /etc/understudy-proxy/shop/login
  await "the unreadable file is logged" proxy_has_logged 'shop/login: permission denied'
  on web 'systemctl stop understudy-proxy@shop.socket; rm -r /etc/understudy-proxy'

  install_proxy
  expect '^1$' web "curl -sS -m 15 -u app:\$(cat $proxy_password) -X POST '$proxy_url/visits?increment=1'"
  [ "$(on web 'ps -e -o comm= | grep understudy')" = understudy ] || fail "the proxy is not the only process"
}
proxy_has_logged() { on web journalctl --unit understudy-proxy@shop | grep -F "$1"; }

start_second_proxy() {
  succeeds m1 understudy user add billing --can write --write-login billing.login
  succeeds m1 'understudy map create orders; understudy put where orders --map orders'
  copy_login billing
  on web useradd billing
  succeeds web "$(code_block docs/proxy.md understudy-proxy@billing)"

  local get='curl -sS -m 15 --unix-socket /run/billing.sock http://localhost/v1/kv/where'
  expect '^orders$' web runuser -u billing -- "$get"
  expect 'has no local password' web '! understudy proxy --rotate billing'
  expect 'curl: \(7\)' web "! runuser -u nobody -- $get"
}

move_second_proxy() {
  expect '@127.0.0.1:7381$' web understudy proxy --install --login billing.login --listen 127.0.0.1:7381

  local get='curl -sS -m 15 http://127.0.0.1:7381/v1/kv/where'
  expect '^orders$' web "$get -u app:\$(cat ${proxy_password/shop/billing})"
  expect '401$' web "$get -u app:\$(cat $proxy_password) -w %{http_code}"
}

check_proxy_isolation() {
  local file
  on m1 cat /etc/understudy/secret | on web install -m 600 -o understudy /dev/stdin /etc/understudy/secret
  [ "$(as_proxy shop id -u)" != "$(as_proxy billing id -u)" ] || fail "the instances share an account"
  as_proxy shop cat /etc/understudy-proxy/shop/login >/dev/null
  expect '^CapEff:\s0+$' web cat "/proc/$(proxy_property shop MainPID)/status"

  for file in /etc/understudy/secret /etc/understudy-proxy/shop/login $proxy_password; do
    on web test -s "$file"
    ! as_proxy billing cat "$file" &>/dev/null || fail "another instance can read $file"
    expect 'Permission denied' web "! runuser -u nobody -- cat $file"
  done
  expect '^401$' web runuser -u nobody -- curl -sS -m 15 -o /dev/null -w '%{http_code}' $proxy_url/visits
}

restart_proxy() {
  for _ in {1..30}; do
    succeeds web systemctl restart understudy-proxy@shop
    sleep 0.2
  done
}

rotate_proxy_login() {
  local pid
  pid=$(proxy_property shop MainPID)
  succeeds m1 understudy user rotate shop --write-login shop.login
  copy_login shop
  install_proxy
  succeeds m1 understudy user rotate shop --finish
  sleep 3 # The cluster closes the old password's connections within two seconds.
  [ "$(proxy_property shop MainPID)" = "$pid" ] || fail "the proxy has restarted"
}

# proxy_responds STATUS PASSWORD
proxy_responds() { [ "$(on web curl -sS -m 15 -o /dev/null -w '%{http_code}' -u "app:$2" $proxy_url/visits)" = "$1" ]; }

add_local_password() {
  local new
  succeeds web "$(code_block docs/proxy.md 'rotate --login')"
  new=$(on web cat shop.login | sed -n 's/^#local-proxy.*password=//p')
  expect "REDIS_URL=redis://:$new@" web "$(code_block docs/proxy.md 'shop.login --install')"
  proxy_responds 200 "$new" || fail "the new password is rejected"
}

# remove_local_password OLD
remove_local_password() {
  succeeds web "$(code_block docs/proxy.md 'rotate shop --finish')"
  proxy_responds 401 "$1" || fail "the old password is not rejected"
}

rotate_local_password() {
  local pid old
  pid=$(proxy_property shop MainPID)
  old=$(on web cat $proxy_password)
  under_increments add_local_password
  under_increments remove_local_password "$old"
  [ "$(proxy_property shop MainPID)" = "$pid" ] || fail "the proxy has restarted"
}

reject_proxy_flags() {
  local pid flags install='understudy proxy --install --login shop.login'
  pid=$(proxy_property shop MainPID)
  for flags in --listen=0.0.0.0:7379 --expose-as=web:7379 --health-listen={7380,0.0.0.0:7379}; do
    expect 'nothing was installed' web "! $install $flags"
  done
  for flags in --health-listen={127.0.0.1:7381,203.0.113.1:7380}; do
    expect 'choose another address' web "! $install $flags"
  done
  [ "$(proxy_property shop MainPID)" = "$pid" ] || fail "the proxy has restarted"
}

upgrade_proxy() {
  local pid
  pid=$(proxy_property shop MainPID)
  install web $version --reinstall
  [ "$(proxy_property shop MainPID)" != "$pid" ] || fail "the proxy has not restarted"
}

# systemd's default start limit is five in ten seconds.
crash_proxy() {
  for _ in {1..7}; do
    on web systemctl kill --signal KILL understudy-proxy@shop
    await "the proxy serves again" on web curl -sS --fail -m 15 http://127.0.0.1:7379/livez
  done
}

reboot_proxy_host() {
  power_off web
  power_on web
  await "the proxy has started" on web systemctl is-active understudy-proxy@shop
}

remove_proxy() {
  local left
  succeeds web apt remove --yes understudy
  left=$(on web 'pgrep -a understudy || true; ss -Htln; find /etc/systemd/system -type l -name "understudy-*"')
  [ -z "$left" ] || fail "a proxy is still running, listening or enabled: $left"
}

local_proxy() {
  step "install, init, join and join"
  set_up
  succeeds m1 understudy user add shop --can write --write-login shop.login

  step "an application's host enables the proxy"
  new_machine web 4
  copy_login shop
  start_proxy
  step "a second instance, on a Unix socket and then on a port"
  start_second_proxy
  move_second_proxy
  check_proxy_isolation

  step "the proxy restarts 30 times"
  under_increments restart_proxy
  step "the login's password is rotated"
  under_increments rotate_proxy_login
  step "the local password is rotated"
  rotate_local_password
  step "invalid flags are rejected"
  reject_proxy_flags
  step "the package is upgraded"
  under_increments upgrade_proxy

  step "the proxy crashes, and its host reboots"
  crash_proxy
  reboot_proxy_host
  under_increments true
  step "the package is removed"
  remove_proxy
}

# install_named MACHINE [FLAG...] sets redis_url.
install_named() {
  succeeds "$1" understudy proxy --install shop "${@:2}"
  redis_url=$(sed -n 's/^REDIS_URL=//p' "$work/last")
}

install_on_both() {
  local pid
  on app2 'understudy proxy --install shop &>install.log' &
  pid=$!
  install_named app1
  wait $pid || fail "$(on app2 cat install.log)"
  count_visit app1 1

  redis_url=$(on app2 '. /etc/understudy-proxy/shop/redis.env; echo $REDIS_URL')
  count_visit app2 2
}

# The new cluster has the old secret and addresses, so nothing in a login changes.
restore_under_proxies() {
  local m
  succeeds m1 'understudy backup save copy.jsonl'
  for m in m1 app1 app2; do
    on $m 'systemctl stop understudy-node understudy-monitor; rm -rf /var/lib/understudy/{node,monitor}/*'
  done
  on m1 systemctl start understudy-monitor
  for m in app1 app2; do on $m systemctl start understudy-node; done
  await_healthy
  succeeds m1 understudy backup restore copy.jsonl
}

# start_visits MACHINE NAME increments a key at the saved URL until stop_visits, each time on a new connection.
start_visits() {
  on "$1" "touch $2.running; . /etc/understudy-proxy/shop/redis.env
    while [ -e $2.running ]; do redis-cli --no-auth-warning -u \$REDIS_URL incr load; sleep 0.02; done" &>"$work/visits.$1.$2" &
  visitors[$1.$2]=$!
  await "$1 has a visitor" test -s "$work/visits.$1.$2"
}

# stop_visits MACHINE NAME
stop_visits() {
  on "$1" rm "$2.running"
  wait "${visitors[$1.$2]}"
  ! grep -vx '[0-9]\+' "$work/visits.$1.$2" || fail "a command failed on $1"
}

rotate_named_password() {
  local m
  local -A visitors old
  for m in app1 app2; do
    old[$m]=$(url_of $m)
    start_visits $m old
  done
  await "the nodes report their proxies" on m1 '[ "$(understudy status | grep -c "^Proxies on")" = 2 ]'
  for m in m1 app1; do expect 'run understudy proxy --rotate shop there' $m '! understudy user rotate shop.app1'; done

  for m in app1 app2; do
    expect ^REDIS_URL= $m "$(code_block docs/proxy.md $'rotate shop\n')"
    start_visits $m new
  done
  for m in app1 app2; do
    stop_visits $m old
    succeeds $m "$(code_block docs/proxy.md 'rotate shop --finish')"
    expect WRONGPASS $m "redis-cli -u ${old[$m]} ping || true"
  done
  for m in app1 app2; do stop_visits $m new; done

  expect "^$(cat "$work"/visits.* | wc -l)\$" app1 understudy redis cli shop -- get load
  step "  $(cat "$work/last") increments"
}

# The guides' commands for debugging, a full map and a stuck queue.
inspect_data() {
  succeeds app1 'understudy redis cli shop -- rpush queue:default one two "$(printf %100000s)"'
  expect 'queue:default' app1 understudy map usage shop
  expect '^cmdstat_rpush:calls=1,' app1 "$(code_block docs/redis.md 'Ctrl-C' | grep -v Ctrl-C)"
  expect '^OK$' app1 "$(code_block docs/redis.md 'set timeout')"
  expect '^3$' app1 "$(code_block docs/troubleshooting.md llen)"
  expect '^id=[0-9]+ ' app1 "$(code_block docs/troubleshooting.md 'client list')"
}

# suggestions MACHINE USER prints the commands that the web UI's page Applications shows for a user's proxy, as served by
# a node's machine. It fails if there are none.
suggestions() {
  on "$1" '. /etc/understudy/node.env; curl -fksS -m 5 -u "viewer:$(cat viewer.password)" "https://$UNDERSTUDY_LISTEN/page/view"' |
    python3 -c 'import json, sys
for p in json.load(sys.stdin).get("proxies", []):
    if p["user"] == sys.argv[1]:
        for s in [p["remedy"]] if "remedy" in p else p.get("commands", []):
            print(s["command"])' "$2" | grep .
}

# run_suggestions MACHINE USER runs each command exactly as printed. redis-cli exits with 0 after an error reply, so only
# the output proves that it worked.
run_suggestions() {
  local command commands
  await "Applications suggests commands for $2" suggestions app1 "$2"
  mapfile -t commands <"$work/output"
  [ ${#commands[@]} = 4 ] || fail "unexpected suggestions: ${commands[*]}"

  for command in "${commands[@]}"; do
    case $command in
    *' slowlog get') expect '^[0-9]*$' "$1" "$command" ;;
    *' monitor') expect '^OK$' "$1" "timeout 3 bash -c ${command@Q} || [ \$? = 124 ]" ;;
    *' info commandstats') expect '^cmdstat_slowlog' "$1" "$command" ;;
    *' client list') expect '^id=[0-9]+ ' "$1" "$command" ;;
    *) fail "unexpected suggestion: $command" ;;
    esac
    ! grep -E '^(NOAUTH|WRONGPASS|ERR|AUTH failed)' "$work/last" || fail "$command was rejected"
  done
}

suggests_remedy() { suggestions app1 "$1" | grep -e --install; }

suggested_commands() {
  local m redis_url remedy
  step "install, init, join and join"
  set_up
  new_machine web 4
  on m1 understudy user add viewer --can read 2>/dev/null | on app1 'cat >viewer.password'
  for m in app1 app2 web; do
    on $m "[ -e /usr/bin/redis-cli ] || ln -s $redis_cli /usr/bin/"
    on $m test -e /usr/bin/sudo || put_file $m /usr/bin/sudo 755 <<<$'#!/bin/sh\nexec "$@"' # The commands run as root.
  done

  step "proxies on the nodes' machines, and on an application's host"
  for m in app1 app2; do install_named $m; done
  succeeds m1 understudy user add blog --can write --write-login blog.login
  copy_login blog
  succeeds web understudy proxy --install --login blog.login
  for m in app1 app2; do run_suggestions $m shop.$m; done
  run_suggestions web blog

  step "a machine loses its proxy"
  on app2 'systemctl disable --now understudy-proxy@shop.{socket,service} 2>&1
    rm -r /etc/systemd/system/understudy-proxy@shop.* /etc/understudy-proxy/shop /var/lib/{,private/}understudy-proxy/shop
    systemctl daemon-reload' >/dev/null
  await "the proxy is missing" status_has 'shop on app2 is not installed'
  await "Applications suggests a remedy" suggests_remedy shop.app2
  remedy=$(cat "$work/output")
  expect ^REDIS_URL= app2 "$remedy"
  await "the remedy is no longer suggested" eval '! suggests_remedy shop.app2'
  run_suggestions app2 shop.app2

  step "the monitor is down"
  power_off m1
  run_suggestions app2 shop.app2
  run_suggestions web blog
}

remove_named_proxy() {
  local left
  expect 'Installed proxies: shop$' app2 '! understudy proxy --remove shpo'
  on app2 systemctl set-property understudy-proxy@shop CPUWeight=50
  expect 'revoked user shop.app2' app2 "$(code_block docs/proxy.md 'proxy --remove')"
  grep -q 'may still have the relay' "$work/last" || fail "the Compose project is not mentioned"

  left=$(on app2 'find /etc/{systemd,understudy-proxy} /run/understudy* /var/lib/{private,understudy-proxy} -name "*shop*"
    (ss -Hxtln; understudy user list; systemctl list-units --all) | grep -E "relay.sock|:7390|shop.app2|@shop" || true')
  [ -z "$left" ] || fail "the proxy has left something behind: $left"

  sleep 45 # A node reports a missing proxy after three checks, 10 s apart.
  ! on m1 understudy status -o json | grep -A5 PROXY_DOWN || fail "the removed proxy is reported"
}

named_proxy() {
  local m redis_url
  step "install, init, join and join"
  set_up
  step "both machines install the proxy concurrently"
  install_on_both
  for m in app1 app2; do on $m "[ -e /usr/bin/redis-cli ] || ln -s $redis_cli /usr/bin/"; done
  expect '^PONG$' app1 "$(code_block README.md 'redis cli')"
  expect '^0$' app1 "$(code_block docs/proxy.md 'redis cli')"
  inspect_data

  step "the password is changed under load"
  rotate_named_password

  step "a password is supplied"
  redis_url=$(url_of app2)
  succeeds app2 'echo the-supplied-password | understudy proxy --install shop --local-password-file -'
  count_visit app2 3
  redis_url=redis://:the-supplied-password@${redis_url#*@}
  count_visit app2 4

  step "a relay's socket is added, and outlasts a new port"
  put_file app2 /usr/bin/docker-compose 755 <"$(command -v docker-compose)"
  put_file app2 /usr/bin/docker 755 <<<$'#!/bin/sh\nshift; exec docker-compose "$@"' # The installer needs no engine.
  on app2 'echo "services: {redis: {image: redis}}" >compose.yaml'
  install_named app2 --compose redis --compose-no-password
  install_named app2 --listen localhost:7390
  expect /run/understudy-proxy/shop/relay.sock app2 ss -Hxl
  count_visit app2 5

  step "the cluster is restored"
  restore_under_proxies
  for m in app1 app2; do succeeds $m understudy proxy --install shop; done
  count_visit app2 6

  step "the proxy is removed, and a new one finds the data"
  remove_named_proxy
  install_named app2
  count_visit app2 7
}
