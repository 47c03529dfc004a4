#!/usr/bin/env bash
# Run tests on several interpreters at once: those that need no socket, process or simulator, unless
# the arguments select others. Each gets one process, because every further one would compile and
# collect all tests again.
# Usage: tools/checks/test_all.sh "PYTHON ..." [pytest arguments]
set -euo pipefail
pythons=$1
shift
[ -n "$pythons" ] || echo 'make test-all: no other supported Python was found, so no test runs' >&2

# Prints at its end, so that the outputs do not mix.
run() {
  local folder status=0 niceness=0 oldest_only=() marks='live or virtual or sim'
  # These compute for long and use only the plain language, so the oldest Python and `make test-full` suffice.
  if "$1" -c 'import sys; sys.exit(sys.version_info < (3, 12))'; then
    oldest_only=(--ignore=unit_test/{balancing,center,cluster,protocols,tools}
      --ignore=unit_test/encoding/{gob,test_typed_plans.py,test_typed_rounding.py,test_values.py})
    marks+=' or hypothesis or slow'
    # The oldest Python has the most to do. At equal priority, it would end long after the others.
    niceness=5
  fi
  folder=$(mktemp -d)  # runs that share pytest's own folder can fail while they clean it
  # The ignored tests would take a quarter of the time, and judge only weights and the source text.
  # Rewriting all assertions for each Python is slow. Pass --assert=rewrite to see a failure's values.
  nice -n "$niceness" "$1" -m pytest -q --assert=plain --basetemp "$folder/tests" -m "not ($marks)" "${@:2}" \
    --ignore unit_test/center/traffic --ignore unit_test/test_tidy.py "${oldest_only[@]}" \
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
