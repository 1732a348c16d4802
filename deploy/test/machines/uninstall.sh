# Uninstalling, as in docs/installation.md. ./run sources this file inside its namespaces.

purge() { succeeds "$1" "$(code_block docs/installation.md 'apt purge')"; }

# traces MACHINE lists the files, accounts and processes that are named after Understudy. It searches only the files that
# differ from the host's.
traces() {
  find "/run/machines/$1/changes"/{etc,usr,var} -name '*understudy*' ! -type c # Those devices mark deleted files.
  on "$1" '{ ls /run; cat /etc/passwd /etc/group; ps -e -o comm=; } | grep understudy || true'
}

uninstall() {
  local left
  step "one machine runs a monitor, a node, a backup, a proxy with drop-ins and a dead man's switch"
  new_machine m1 3
  succeeds m1 understudy init
  token m1 | succeeds m1 understudy join --name app1 --memory 512M
  succeeds m1 'understudy put name Ada; systemctl start understudy-backup'
  succeeds m1 understudy user add shop --can write --write-login shop.login
  succeeds m1 understudy proxy --install --login shop.login --listen localhost:7400 --memory 256m
  succeeds m1 "mkdir -p /etc/cron.d; $(code_block docs/monitoring.md cron.d)"
  succeeds m1 systemctl set-property understudy-node MemoryMax=1G

  step "the sizes are stored without ambiguous units"
  expect '^UNDERSTUDY_MEMORY=512MiB$' m1 grep MEMORY /etc/understudy/node.env
  expect 'memory.268435456' m1 cat /etc/understudy-proxy/shop/proxy.env

  step "after only a purge, init revives the cluster"
  purge m1
  succeeds m1 test ! -e /run/understudy-settings/etc/understudy
  install m1 "$version"
  expect 'reviving the earlier cluster.*To start afresh' m1 understudy init
  token m1 | succeeds m1 understudy join --name app1
  expect '^Ada$' m1 understudy get name
  succeeds m1 understudy proxy --install --login shop.login

  step "uninstalling leaves nothing behind"
  purge m1
  succeeds m1 "$(code_block docs/installation.md userdel)"
  left=$(traces m1)
  [ -z "$left" ] || fail "uninstalling has left: $left"

  step "the next installation starts afresh"
  install m1 "$version"
  expect 'To add a node' m1 understudy init
  token m1 | succeeds m1 understudy join --name app1
  expect 'not found|no such key|does not exist' m1 '! understudy get name'
}
