#!/usr/bin/env bash
# Install libevrpc with a Python for Windows under Wine. Then run the contract suite, the tests of
# what differs between systems, the tutorial and the demo there. Needs Debian and micromamba, and root
# the first time. Keeps about 1.5 GB in .services.
# Usage: tools/checks/test_windows.sh [PYTHON ARGUMENTS]   (with arguments: only these, under Wine)
set -euo pipefail
version=${WINDOWS_PYTHON:-3.14}
root=$PWD
home=$root/.services/windows$version
fail() { echo "make test-windows: $*" >&2; exit 1; }

if ! command -v wine >/dev/null || ! command -v x86_64-w64-mingw32-ld >/dev/null; then
  packages=(wine wine64 binutils-mingw-w64-x86-64)
  [ "$(id -u)" = 0 ] || fail "only root can install ${packages[*]}"
  apt-get -q update
  DEBIAN_FRONTEND=noninteractive apt-get -q install -y --no-install-recommends "${packages[@]}"
fi
command -v micromamba >/dev/null || fail "Python for Windows comes from conda-forge: install micromamba"

export WINEPREFIX=$home/wine WINEDEBUG=-all WINEPATH="Z:$home/python/Library/bin"
# The debugger would wait for a click after a crash, and the desktop would keep its starter's pipes.
# NumPy needs functions that Wine 8 lacks, so Python loads Microsoft's C library from its own folder.
export WINEDLLOVERRIDES='winedbg.exe,explorer.exe=d;ucrtbase=n,b'
unset PYTHONPATH PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX
# Under Wine, Python starts only if its standard streams are pipes or a terminal.
windows() { : | wine "$@" 2>&1 | cat; }
site=$home/venv/Lib/site-packages
python=$home/venv/Scripts/python.exe

if [ ! -e "$home/ready" ]; then
  rm -rf "$home"
  micromamba create -q -y -p "$home/python" --override-channels -c conda-forge --platform win-64 \
    "python=$version"
  windows wineboot --init
  windows winecfg -v win10
  # Wheels that are written in Rust need this function, which Wine 8 has only under its older name.
  printf 'LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$home/prng.def"
  x86_64-w64-mingw32-ld --shared -e 0 "$home/prng.def" \
    -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll"
  # Wine 8 aborts a process that asks WMI or calls CopyFile2. Python does without both if it must.
  echo 'import sys, _winapi; sys.modules["_wmi"] = None; vars(_winapi).pop("CopyFile2", None)' \
    >"$home/python/Lib/site-packages/wine.pth"
  windows "$home/python/python.exe" -m venv --without-pip "Z:$home/venv"
  cp "$home/python/Lib/site-packages/wine.pth" "$site"
  touch "$home/ready"
fi

copy=$(mktemp -d)
trap 'wineserver --kill || true; rm -r "$copy"' EXIT  # That ends only the programs of this prefix.
git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents --target-directory "$copy"
cd "$copy"
LIBEVRPC_BUILD_PURE=1 "$root/.venv/bin/uv" pip install --quiet --python "$root/.venv/bin/python" \
  --python-platform x86_64-pc-windows-msvc --python-version "$version" --target "$site" \
  '.[cli,crc,gen,grpcio,metrics,snappy,sql,zk]' attrs coverage h2 hypothesis numpy pip pydantic pytest \
  pytest-timeout setuptools trustme
windows "$python" -m pip install --quiet --no-index --no-build-isolation --no-deps --force-reinstall .
if [ $# != 0 ]; then windows "$python" "$@"; exit; fi

# Wine never resets a connection (sock_destroy in its server/sock.c), which is how mprpc fails a call.
keyed_errors='test_keys and (rules_of_outcomes or cannot_be_sent or same_parts)'
windows "$python" -m pytest -q unit_test/contract unit_test/systems/portable \
  --ignore unit_test/contract/test_run.py \
  -k "not ((test_outcomes or test_secrets or $keyed_errors) and mprpc or close_resets)"
windows "$python" tools/demo.py --plain
cd "$root"
LIBEVRPC_TEST_WINE=$python .venv/bin/python -m pytest -q unit_test/systems/test_wine.py
