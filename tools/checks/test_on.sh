#!/usr/bin/env bash
# Run tests on one interpreter, in a venv of its own; those that need no socket, process or long
# time, unless the arguments select others. RELEASES=oldest: with the oldest releases of all
# requirements that setup.cfg allows.
# Usage: tools/checks/test_on.sh PYTHON [pytest arguments]
set -euo pipefail
python=$1
shift
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
releases=${RELEASES:-newest}
venv=.venv-$version-$releases
echo "python $version: $python, $releases releases"
[ -x "$venv/bin/python" ] || "$python" -m venv "$venv"
if [ ! -e "$venv/.installed" ] || [ -n "$(find setup.cfg libevrpc/native/*.[ch] -newer "$venv/.installed")" ]; then
  echo "installing libevrpc and what its tests need in $venv: about a minute" >&2
  : >"$venv/constraints.txt"
  if [ "$releases" = oldest ]; then
    .venv/bin/python tools/checks/oldest_releases.py "$version" >"$venv/constraints.txt"
  fi
  "$venv/bin/python" -m pip install --quiet --no-compile --constraint "$venv/constraints.txt" \
    --editable '.[dev,cli,crc,grpc,http,metrics,otel,snappy,sql,zk]'
  touch "$venv/.installed"
fi
exec "$venv/bin/python" -m pytest -q -n "$(nproc)" --dist loadgroup --no-loadscope-reorder \
  -m 'not live and not sim and not slow' "$@"
