#!/usr/bin/env bash
# Test the data plane in C beyond `make test`. Compile it against musl. Then run the tests of its
# frames and threads on a build with AddressSanitizer and UndefinedBehaviorSanitizer, in a copy of the tree.
# Usage: tools/checks/test_plane.sh [PYTHON ARGUMENTS]   (with arguments: only these, on that build)
set -euo pipefail
python=$PWD/.venv/bin/python
pytest=(-m pytest -q -n 3 --dist loadgroup --no-loadscope-reorder)
sanitized=(unit_test/native
  unit_test/{client/test_stress,net/test_tls,server/test_plain_requests,server/test_workers}.py
  unit_test/{server/test_asyncio_reads,tools/test_fuzz_http2,tools/test_fuzz_wires}.py)
unset LIBEVRPC_PURE
require_plane() { "$1" --version; "$1" -m libevrpc.cli --version 2>&1 | grep -x 'data plane: C'; }

include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
copy=$(mktemp -d)
trap 'wait; rm -r "$copy"' EXIT
cp -r libevrpc center samples tools unit_test setup.cfg "$copy"

# The build uses one core, so it runs beside that for musl.
(
  cd "$copy"
  # This compiles the tests once, before the sanitizers slow Python down. Their run reports errors.
  [ $# != 0 ] || PYTHONPATH=$copy "$python" -m pytest --collect-only "${sanitized[@]}" >/dev/null || true
  rm -f libevrpc/native/_native.*.so
  cc -g -O1 -Wall -Wextra -Werror -fsanitize=address,undefined -fno-sanitize-recover=all -shared -fPIC \
    -isystem "$include" libevrpc/native/*.c -lm -o libevrpc/native/_native.so
) &
build=$!

if [ $# = 0 ]; then
  if command -v musl-gcc >/dev/null || [ "${LIBEVRPC_TEST_SERVICES-}" = required ]; then
    # Debian keeps its Python's pyconfig.h among the headers of glibc, which musl-gcc must not find.
    mkdir "$copy/$(cc -print-multiarch)" && ln -s /usr/include/*/python3* "$_"
    musl-gcc -Wall -Wextra -Werror -shared -fPIC -isystem "$include" -isystem "$copy" \
      libevrpc/native/*.c -lm -o "$copy/musl.so"
    echo "the data plane builds with musl"
  fi
  # test_calls_leak_nothing takes long, and counts the blocks of Python's own allocator, which is off below.
  set -- "${pytest[@]}" -k 'not test_calls_leak_nothing' "${sanitized[@]}"
fi

wait "$build"
cd "$copy"
# Python's own allocator would hide errors. The interpreter does not free all at its end.
export PYTHONPATH=$copy PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0
LD_PRELOAD=$(cc -print-file-name=libasan.so)
export LD_PRELOAD
require_plane "$python"
"$python" "$@"
