# The test application. ./run sources this file inside its namespaces. The application runs outside the machines and
# logs in as the user shop. $work/written lists the acknowledged keys, each of which has its own name as its value.

# log_in [MACHINE] creates the login file and tests it with curl, as in docs/http-api.md.
log_in() {
  succeeds "${1:-m1}" understudy user add shop --can write --write-login shop.login
  on "${1:-m1}" cat shop.login | (umask 077 && tee "$work/ca.pem" >"$work/shop.login")
  password=$(. "$work/shop.login" && echo "$password")
  sed -n 's/^#curl //p' "$work/shop.login" |
    curl -sS --fail-with-body -K - --cacert "$work/shop.login" -X PUT -d Ada https://understudy.internal/v1/kv/name
  [ "$(curl --noproxy '*' -s --max-time 20 --cacert "$work/ca.pem" -o /dev/null -w %{http_code} https://10.0.0.1:8080/v1/kv/name)" = 401 ] ||
    fail "a request without a password was not rejected"
}

request() { curl --noproxy '*' -sS --fail-with-body --max-time 20 --cacert "$work/ca.pem" --oauth2-bearer "$password" "$@"; }

# count_visit MACHINE SUM increments a key through the machine's proxy, using the password in $redis_url.
count_visit() { expect "^$2\$" "$1" "curl -sS -m 15 -X POST '${redis_url/redis:\/\//http://app}/v1/kv/visits?increment=1'"; }

# write METHOD writes a new key using one of these methods:
#   library     the CLI, which uses the Go library, given only the login file
#   at_ADDRESS  curl, without retries
#   retrying    curl to keepalived's virtual IP, printing errors and retrying
write() {
  local key=$1-$EPOCHREALTIME
  case $1 in
  library) "$work/application/usr/bin/understudy" put "$key" "$key" --login "$work/shop.login" >/dev/null ;;
  at_*) request -X PUT -d "$key" "https://${1#at_}:8080/v1/kv/$key" ;;
  retrying) request --max-time 3 --retry 5 --retry-all-errors -X PUT -d "$key" "https://10.0.0.100:8080/v1/kv/$key" ;;
  esac
  echo "$key" >>"$work/written"
}

# under_load METHOD COMMAND writes before, during and after COMMAND. No write may fail or be lost.
under_load() {
  local running writer
  running=$(mktemp -p "$work")
  write "$1"
  while [ -e "$running" ]; do
    write "$1"
    sleep 0.05
  done &
  writer=$!
  "${@:2}"
  rm "$running"
  wait $writer || fail "a write failed: $1"
  write "$1"
  check_written
}

check_written() {
  cp "$work/written" "$work/wanted" # Another writer may still be running.
  sed 's|^|url = https://10.0.0.2:8080/v1/kv/|' "$work/wanted" | request --write-out '\n' -K - | cmp - "$work/wanted" ||
    fail "an acknowledged write is lost"
}
