#!/usr/bin/env bash
# Build the sdist in dist/, and from it a manylinux wheel with the data plane for each interpreter,
# and a wheel without it for all other systems.
# Usage: tools/generate/packages.sh BIN [PYTHON ...]   (BIN: of a venv with the extra `dist`)
set -euo pipefail
unset PYTHONPATH  # With a clone on that path, pip would take the wheel for installed.
bin=$(realpath --no-symlinks "$1")
shift
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

# Shows a command's output only if the command fails.
quietly() { "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2; return 1; }; }
# Installing pip in each venv would take longer than building the wheel.
pip_in_venv() { "$bin/python" -m pip --python "$work/venv" "$@"; }

build_wheel() {
  local python=$1 dist=$work/dist work=$work
  work=$(mktemp -d -p "$work")  # each build has its own venv and log
  echo "building the wheel for $("$python" --version)" >&2
  quietly "$python" -m venv --without-pip "$work/venv"
  # The interpreter's own linker command would store its library folder in the extension (RUNPATH).
  LDSHARED="${CC:-cc} -shared -s" quietly pip_in_venv wheel --verbose --no-deps \
    --no-cache-dir --wheel-dir "$work/wheel" "$dist"/*.tar.gz
  # The extension is optional, so a build succeeds without it.
  [[ $("$python" -m zipfile --list "$work"/wheel/*.whl) = *native/_native.*.so* ]] || {
    grep -iE 'error:|failed' "$work/log" >&2 || true
    echo "make dist: the data plane was not built; it needs a C compiler and the headers of $python" >&2
    exit 1
  }
  # auditwheel refuses an extension that needs more than glibc 2.17, and looks for patchelf in PATH.
  PATH=$bin:$PATH quietly auditwheel repair --plat "manylinux_2_17_$(uname -m)" \
    --wheel-dir "$work/wheel/repaired" "$work"/wheel/*.whl
  # Load the extension of the finished wheel, which needs no dependency.
  quietly pip_in_venv install --no-deps --no-compile "$work"/wheel/repaired/*.whl
  # A free-threaded Python warns if the extension turns its GIL on.
  quietly "$work/venv/bin/python" -I -W error -c 'import libevrpc.native._native'
  mv "$work"/wheel/repaired/*.whl "$dist"
}

quietly "$bin/python" -m build --sdist --outdir "$work/dist"
LIBEVRPC_BUILD_PURE=1 quietly "$bin/python" -m pip wheel --no-deps --no-cache-dir \
  --wheel-dir "$work/dist" "$work"/dist/*.tar.gz
export bin work
export -f build_wheel quietly pip_in_venv
printf '%s\n' "$bin/python" "$@" |
  xargs --delimiter='\n' --max-procs=0 -I{} bash -euo pipefail -c 'build_wheel "$1"' build {}
quietly "$bin/twine" check --strict "$work"/dist/*
rm -rf dist
mv "$work/dist" dist
ls dist/*
