# Sourced by the scripts that run commands from the documentation. Go tests use pkg/testkit/markdown instead.

# section PAGE [HEADING] prints a page, or only one of its top-level sections.
section() { awk -v heading="${2:-}" '/^## / { inside = $0 == "## " heading } inside || heading == ""' "$1"; }

# code_block PAGE TEXT [HEADING] prints the code blocks of a page or section that contain TEXT. It fails if there are none.
code_block() {
  section "$1" "${3:-}" | awk -v RS='```[a-z]*\n' -v text="$2" 'NR % 2 == 0 && index($0, text)' | grep . && return
  echo "$1 has no block with $2" >&2
  exit 1
}
