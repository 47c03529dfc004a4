#!/usr/bin/env bash
# Run the quick tests on several interpreters at once. Each gets one process, because every further
# one would compile and collect all tests again.
# Usage: tools/checks/test_all.sh "PYTHON ..." [pytest arguments]
set -euo pipefail
pythons=$1
shift
[ -n "$pythons" ] || echo 'make test-all: no other supported Python was found, so no test runs' >&2

# Prints at its end, so that the outputs do not mix.
run() {
  local folder status=0
  folder=$(mktemp -d)  # runs that share pytest's own folder can fail while they clean it
  # Rewriting all assertions for each Python is slow. Pass --assert=rewrite to see a failure's values.
  "$1" -m pytest -q --assert=plain --basetemp "$folder/tests" -m 'not slow' "${@:2}" \
    >"$folder/log" 2>&1 || status=$?
  "$1" --version | cat - "$folder/log"
  rm -rf "$folder"
  return "$status"
}
export -f run

# The venvs are built in turn, because each build writes into the clone. Unlike xargs, `&` would make
# the tests ignore Ctrl-C.
for python in $pythons; do tools/checks/venv_for.sh "$python"; done |
  xargs --delimiter='\n' --max-procs=0 -I{} bash -c 'run "$@"' run {} "$@"
