#!/usr/bin/env bash
# Test the data plane in C beyond `make test`. Compile it against musl. Run the slow tests that use it
# most with the oldest supported Python, and a selection with the newest, if this machine has them.
# Then run the tests of its frames and threads with the Python of .venv, on a build with
# AddressSanitizer and UndefinedBehaviorSanitizer, in a copy of the tree.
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

# The build uses one core, so it runs beside the tests that do not need it.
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
  oldest=$(tools/checks/venv_for.sh 3.11)
  require_plane "$oldest"
  # `make test` runs the quick tests on the data plane.
  "$oldest" "${pytest[@]}" -m 'slow and (live or virtual)' unit_test/{call,contract,native} \
    --ignore unit_test/contract/test_run.py \
    unit_test/server/test_{fork_safety,overload,processes,shortcuts,workers}.py
  # These depend most on the interpreter: on its C API, its futures, asyncio and its bytecode.
  newest=$(tools/checks/venv_for.sh 3.15)
  require_plane "$newest"
  "$newest" "${pytest[@]}" -m live unit_test/native \
    unit_test/{client/test_futures,call/test_async,call/test_intercepted_replies,contract/test_clients}.py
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
