# Sourced by the scripts that run commands from the documentation. Go tests use pkg/testkit/markdown instead.

# code_block PAGE TEXT prints the code blocks of a page that contain TEXT. It fails if there are none.
code_block() {
  awk -v RS='```[a-z]*\n' -v text="$2" 'NR % 2 == 0 && index($0, text)' "$1" | grep . && return
  echo "$1 has no block with $2" >&2
  exit 1
}
