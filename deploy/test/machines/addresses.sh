# The changed_addresses and nat scenarios. ./run sources this file inside its namespaces.

# reboot_at MACHINE ADDRESS/LENGTH [OPTION...] power-cycles the machine and boots it with only this address.
reboot_at() {
  [ -z "${init[$1]:-}" ] || power_off "$1"
  ip -n "$1" address flush dev eth0
  ip -n "$1" address add "${@:2}" dev eth0
  power_on "$1"
}

# After a new DHCP lease a plain join suffices, because the other node has continued on its own.
new_lease() {
  reboot_at app1 10.0.0.51/24 valid_lft 3600 preferred_lft 3600
  await "app1's log suggests join" on app1 "journalctl --unit understudy-node | grep 'understudy join'"
  await "the status suggests join" on m1 "understudy status | grep -C3 'Start app1' | grep 'has moved, run understudy join'"
  expect 'app1 is in sync' app1 understudy join </dev/null
  grep -q '10.0.0.51 was assigned dynamically' "$work/last" || fail "join did not warn: $(cat "$work/last")"
  await_healthy
}

# The DHCP lease expires while the node is running, and the machine gets a new lease and a static address.
lose_address() {
  ip -n app1 address flush dev eth0
  ip -n app1 address add 10.0.0.61/24 dev eth0 valid_lft 3600 preferred_lft 3600
  ip -n app1 address add 10.0.0.1/24 dev eth0
  expect 'UNDERSTUDY_LISTEN=10.0.0.1:8080' app1 understudy join --confirm-stopped </dev/null
  await_healthy
}

# renumber NETWORK moves all machines to NETWORK.0/24.
renumber() {
  local line
  power_off_all
  reboot_at m1 "$1.3/24"
  reboot_at app1 "$1.1/24"
  reboot_at app2 "$1.2/24"
  succeeds m1 understudy init --listen "$1.3"
  line=$(tail -1 "$work/last")
  expect 'understudy join --confirm-stopped' app1 '! understudy join' <<<"$line"
  expect 'understudy join --confirm-stopped' m1 'understudy failover --dry-run || true'
  succeeds app1 understudy join --confirm-stopped <<<"$line"
  expect 'app2 is in sync' app2 understudy join --confirm-stopped <<<"$line"
  await_healthy
  await "app1 serves at its new address" on m1 understudy --monitor "$1.1:8080" get name
}

changed_addresses() {
  step "install, init, join and join"
  set_up
  log_in
  step "the primary boots with a new lease: join"
  under_load at_10.0.0.3 new_lease
  step "a running node loses its address: join --confirm-stopped"
  under_load at_10.0.0.3 lose_address
  step "all machines are renumbered, and back: init --listen, join --confirm-stopped"
  renumber 10.0.1
  renumber 10.0.0
  check_written
}

# await_cached_reads requires that repeated reads hit the cache of each data machine's proxy.
await_cached_reads() {
  local m
  for m in app1 app2; do await "$m serves reads from its cache" reads_from_cache $m; done
}

# Each machine has only a private address, and advertises one in 203.0.113.0/24. This script acts as the NAT router.
nat() {
  local -A shop_url
  local m line
  command -v nft >/dev/null || fail "nat needs nft: on Debian, install nftables"
  step "a monitor behind NAT: init --advertise"
  sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,switch}.send_redirects=0
  ip address add 172.31.0.1/24 dev switch
  ip route add 203.0.113.0/24 dev switch
  sysctl -qew net.bridge.bridge-nf-call-iptables=0 # The bridge would otherwise drop what a machine sends to itself.
  nft 'table ip cloud {
    map private { type ipv4_addr : ipv4_addr; elements = { 203.0.113.1 : 10.0.0.1, 203.0.113.2 : 10.0.0.2, 203.0.113.5 : 172.31.0.5 }; }
    map public { type ipv4_addr : ipv4_addr; elements = { 10.0.0.1 : 203.0.113.1, 10.0.0.2 : 203.0.113.2, 172.31.0.5 : 203.0.113.5 }; }
    chain in { type nat hook prerouting priority dstnat; dnat to ip daddr map @private; }
    chain own { type nat hook output priority -100; dnat to ip daddr map @private; }
    chain out { type nat hook postrouting priority srcnat; snat to ip saddr map @public; }
  }'
  make_machine m1
  reboot_at m1 172.31.0.5/24
  ip -n m1 route add default via 172.31.0.1
  install m1 "$version"
  expect 'with --advertise' m1 '! understudy init --listen 203.0.113.5'
  expect 'the monitor is running at 203.0.113.5:8080' m1 understudy init --advertise 203.0.113.5
  line=$(tail -1 "$work/last")
  step "nodes behind NAT, and their proxies: join --advertise"
  for m in app1 app2; do
    new_machine $m ${m#app}
    ip -n $m route add default via 10.0.0.9
    expect "$m is in sync" $m understudy join --advertise 203.0.113.${m#app} <<<"$line"
  done
  for m in app1 app2; do
    succeeds $m understudy proxy --install shop
    shop_url[$m]=$(url_of $m)
  done
  log_in
  await_cached_reads
  step "a failover through the NAT"
  under_load at_10.0.0.2 succeeds app1 systemctl kill --signal KILL understudy-node
  await "app2 is the primary" is_primary app2
  await_healthy
  await_cached_reads
  nft delete table ip cloud
  ip route delete 203.0.113.0/24 dev switch
  ip address delete 172.31.0.1/24 dev switch
}
