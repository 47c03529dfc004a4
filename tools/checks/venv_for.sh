#!/usr/bin/env bash
# Build a venv with libevrpc and what its tests need for one interpreter, and print its python.
# RELEASES=oldest: with the oldest releases of all requirements that setup.cfg allows.
# Usage: tools/checks/venv_for.sh PYTHON
# PYTHON may be a version, such as 3.12 or 3.14t. Then .venv stands in if no other interpreter has that
# version, except for a free-threaded one.
set -euo pipefail
python=$1
if [[ $python = 3.* ]]; then
  python=$(.venv/bin/python tools/checks/find_pythons.py "$1")
  if [ -z "$python" ]; then
    [[ -z ${RELEASES-} && $1 != *t ]] || { echo "no other Python $1 was found: name its program" >&2; exit 1; }
    echo "no other Python $1 was found, so its tests run in .venv" >&2
    echo "$PWD/.venv/bin/python"
    exit
  fi
fi
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2] + "t" * ("t" in sys.abiflags))')
extras=dev,cli,crc,http,metrics,otel,snappy,sql,zk
[[ $version != *t ]] || extras=threads,cli,http,metrics,otel,snappy,sql,zk
releases=${RELEASES:-newest}
venv=.venv-$version-$releases
[ -x "$venv/bin/python" ] || "$python" -m venv --without-pip "$venv"
if [ ! -e "$venv/.installed" ] || [ -n "$(find setup.* pyproject.toml libevrpc/native/*.[ch] -newer "$venv/.installed")" ]; then
  echo "installing libevrpc and the $releases releases of what its tests need in $venv" >&2
  : >"$venv/constraints.txt"
  if [ "$releases" = oldest ]; then
    .venv/bin/python tools/checks/oldest_releases.py "$version" >"$venv/constraints.txt"
  fi
  # Only `make check` in .venv runs import-linter, which would forbid the oldest release of rich.
  echo import-linter >"$venv/excluded.txt"
  # If the newest grpcio has no wheel for this Python, an older one must do: a build takes too long.
  .venv/bin/uv pip install --quiet --python "$venv" --constraint "$venv/constraints.txt" \
    --excludes "$venv/excluded.txt" --only-binary grpcio --only-binary grpcio-tools \
    --editable ".[$extras]" >&2
  touch "$venv/.installed"
fi
echo "$PWD/$venv/bin/python"
