# The application for ./run, which reads this file inside its namespaces. It runs on none of the machines, and logs in
# as the user shop. $work/written lists the keys whose writes were acknowledged. Each has its own name as its value.

# log_in [MACHINE] makes the login file, and tries it with curl, as in README.md.
log_in() {
  succeeds "${1:-m1}" understudy user add shop --can write --write-login shop.login
  on "${1:-m1}" cat shop.login | (umask 077 && tee "$work/ca.pem" >"$work/shop.login")
  password=$(. "$work/shop.login" && echo "$password")
  sed -n 's/^#curl //p' "$work/shop.login" |
    curl -sS --fail-with-body -K - --cacert "$work/shop.login" -X PUT -d Ada https://understudy.internal/v1/kv/name
  [ "$(curl --noproxy '*' -s --max-time 20 --cacert "$work/ca.pem" -o /dev/null -w %{http_code} https://10.0.0.1:8080/v1/kv/name)" = 401 ] ||
    fail "a request needs no password"
}

request() { curl --noproxy '*' -sS --fail-with-body --max-time 20 --cacert "$work/ca.pem" --oauth2-bearer "$password" "$@"; }

# write WAY writes a new key in one of these ways:
#   library     the command line, which uses the Go library, with only the login file
#   at_ADDRESS  curl, which does not repeat the request
#   repeating   curl at the virtual address, which prints the error of a request, and repeats it
write() {
  local key=$1-$EPOCHREALTIME
  case $1 in
  library) "$work/application/usr/bin/understudy" put "$key" "$key" --login "$work/shop.login" >/dev/null ;;
  at_*) request -X PUT -d "$key" "https://${1#at_}:8080/v1/kv/$key" ;;
  repeating) request --max-time 3 --retry 5 --retry-all-errors -X PUT -d "$key" "https://10.0.0.100:8080/v1/kv/$key" ;;
  esac
  echo "$key" >>"$work/written"
}

# under_load WAY COMMAND writes before, during and after a command. No write may fail, and none may be lost.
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
  cp "$work/written" "$work/wanted" # Another writer may go on.
  sed 's|^|url = https://10.0.0.2:8080/v1/kv/|' "$work/wanted" | request --write-out '\n' -K - | cmp - "$work/wanted" ||
    fail "an acknowledged write is lost"
}
