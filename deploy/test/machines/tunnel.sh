# The bucket_tunnel scenario: two machines that reach each other through WireGuard, as 10.7.0.1 and 10.7.0.2, and the
# bucket directly. Both run visitor.py. ./run sources this file inside its namespaces.

tunnel=wg-quick@site-link

# start_tunnel MACHINE NUMBER KEY PEER_KEY takes private keys. wg-quick falls back to wireguard-go if the kernel lacks
# WireGuard.
start_tunnel() {
  on "$1" install -D -m 600 /dev/stdin "/etc/wireguard/${tunnel#*@}.conf" <<END
[Interface]
Address=10.7.0.$2/24
ListenPort=51820
PrivateKey=$3
[Peer]
PublicKey=$(wg pubkey <<<"$4")
Endpoint=10.0.0.9:51820
AllowedIPs=10.7.0.0/24
END
  printf '[Service]\nExecStartPre=-sh -c "mkdir /dev/net; mknod /dev/net/tun c 10 200"\n' |
    on "$1" install -D -m 644 /dev/stdin /etc/systemd/system/$tunnel.service.d/tun.conf
  succeeds "$1" systemctl enable --now $tunnel
}

set_up_tunnel_pair() {
  local key1 key2
  key1=$(wg genkey)
  key2=$(wg genkey)
  python3 deploy/test/machines/delay.py >"$work/delay.console" 2>&1 &
  disown

  new_bucket_machine app1 1
  new_bucket_machine app2 2
  start_tunnel app1 1 "$key1" "$key2"
  start_tunnel app2 2 "$key2" "$key1"

  on app1 "printf '%s\n' $key_id $key_secret >key"
  succeeds app1 understudy init --listen 10.7.0.1 --bucket $store/votes/tunnel --bucket-key-file key
  expect "$fault_tolerant" app2 understudy join <<<"$(tail -1 "$work/last")"
}

# start_visitor MACHINE
start_visitor() {
  succeeds "$1" "$(redis_guide 'proxy --install')"
  on "$1" 'cat >visitor.py' <deploy/test/machines/visitor.py
  on "$1" 'cat >/etc/systemd/system/visitor.service' <<END
[Unit]
After=understudy-proxy@shop.service
[Service]
EnvironmentFile=/etc/understudy-proxy/shop/redis.env
ExecStart=python3 /srv/visitor.py
StandardOutput=append:/srv/visits
StandardError=append:/srv/visitor.log
[Install]
WantedBy=multi-user.target
END
  succeeds "$1" systemctl enable --now visitor
}

check_visitor() { ! on "$1" grep -v '^stopped' visitor.log || fail "the application on $1 has failed"; }
visits() { on "$1" cat visits | wc -l; }
has_visits() { [ "$(visits "$1")" -ge "$2" ] || on "$1" systemctl is-failed visitor; }

# await_visits MACHINE waits until the machine's application has made progress.
await_visits() {
  await "$1 serves its application" has_visits "$1" $(($(visits "$1") + 50))
  check_visitor "$1"
}

await_tunnel_pair() {
  local m
  for m in app1 app2; do
    await_visits $m
    await "$m is healthy" on $m understudy health
  done
}

# check_stop_order MACHINE UNIT... checks that in the last shutdown, each unit had stopped before the next began to.
check_stop_order() {
  local unit matches=() want=() got
  for unit in "${@:2}"; do
    matches+=("UNIT=$unit.service")
    want+=("Stopping $unit" "Stopped $unit")
  done

  got=$(on "$1" journalctl --output cat JOB_TYPE=stop "${matches[@]}" | tail -n ${#want[@]} | sed 's/\.service.*//' | xargs)
  [ "$got" = "${want[*]}" ] || fail "$1 has stopped in the wrong order: $got"
}

# reboot_over_tunnel MACHINE
reboot_over_tunnel() {
  shut_down "$1"
  await_visits "$(other_than "$1")"

  power_on "$1"
  check_stop_order "$1" visitor understudy-{proxy@shop,node,monitor} $tunnel
  await_tunnel_pair
}

# check_visits stops the applications, and checks that each sum was returned once.
check_visits() {
  local m
  for m in app1 app2; do
    succeeds $m systemctl stop visitor
    check_visitor $m
    on $m cat visits >>"$work/written"
    step "  $m: $(on $m sort -V visitor.log | tail -1)"
  done
  sort -n "$work/written" | cmp - <(seq "$(on app1 understudy get visits --map shop)") || fail "a visit is lost or repeated"
}

# The proxy must be ordered against the tunnel without a local node or monitor too.
reboot_without_daemons() {
  succeeds app2 systemctl disable --now understudy-node understudy-monitor
  shut_down app2
  power_on app2
  check_stop_order app2 visitor understudy-proxy@shop $tunnel
  await_visits app2
}

# A tunnel never finishes starting if its endpoint cannot be resolved.
boot_with_stuck_tunnel() {
  printf '[Service]\nExecStartPre=sleep infinity\n' |
    on app2 install -D -m 644 /dev/stdin /etc/systemd/system/wg-quick@office.service.d/stuck.conf
  succeeds app2 systemctl enable wg-quick@office understudy-node understudy-monitor
  shut_down app2
  power_on app2
  await "app2 is healthy" on app2 understudy health
  await_tunnel_pair
}

bucket_tunnel() {
  local m round
  step "a tunnel, init --bucket, join and two applications"
  start_store
  set_up_tunnel_pair
  for m in app1 app2; do start_visitor $m; done
  await_tunnel_pair

  # A machine returns as the standby, so each one reboots in both roles.
  for round in $(seq "${ROUNDS:-1}"); do
    for m in app1 app1 app2 app2; do
      step "round $round: $m reboots, and the primary is $(on $m understudy map list | awk '$1 == "shop" { print $2 }')"
      reboot_over_tunnel $m
    done
  done

  step "a machine that runs only the proxy reboots"
  reboot_without_daemons
  step "it boots with a second tunnel that never comes up"
  boot_with_stuck_tunnel
  check_visits
}
