#!/usr/bin/env bash
# Build a venv with libevrpc and what its tests need for one interpreter, and print its python.
# Usage: tools/checks/venv_for.sh PYTHON
# PYTHON may be a version, such as 3.15 or 3.14t. Then .venv stands in if no other interpreter has that
# version, except for a free-threaded one.
set -euo pipefail
python=$1
if [[ $python = 3.* ]]; then
  python=$(.venv/bin/python tools/checks/find_pythons.py "$1")
  if [ -z "$python" ]; then
    [[ $1 != *t ]] || { echo "no other Python $1 was found: name its program" >&2; exit 1; }
    echo "no other Python $1 was found, so its tests run in .venv" >&2
    echo "$PWD/.venv/bin/python"
    exit
  fi
fi
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2] + "t" * ("t" in sys.abiflags))')
extras=dev,cli,crc,metrics,mysql,otel,postgresql,snappy,sql,zk
[[ $version != *t ]] || extras=threads,cli,crc,metrics,otel,snappy,sql,zk
venv=.venv-$version
[ -x "$venv/bin/python" ] || "$python" -m venv --without-pip "$venv"
if [ ! -e "$venv/.installed" ] || [ -n "$(find setup.* pyproject.toml libevrpc/native/*.[ch] -newer "$venv/.installed")" ]; then
  echo "installing libevrpc and what its tests need in $venv" >&2
  # If the newest grpcio has no wheel for this Python, an older one must do: a build takes too long.
  .venv/bin/uv pip install --quiet --python "$venv" --only-binary grpcio --only-binary grpcio-tools \
    --editable ".[$extras]" >&2
  touch "$venv/.installed"
fi
echo "$PWD/$venv/bin/python"
