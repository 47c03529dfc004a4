#!/usr/bin/env bash
# Run the slow tests of the data plane in C, and those of calls on it, with the oldest supported
# Python, and a selection with the newest, if this machine has them. Then run those of its frames and
# threads with the Python of .venv, on a build with AddressSanitizer and
# UndefinedBehaviorSanitizer, in a copy of the tree. First, compile it against musl.
# Usage: tools/checks/test_plane.sh [PYTHON ARGUMENTS]   (with arguments: only these, on that build)
set -euo pipefail
python=$PWD/.venv/bin/python
pytest=(-m pytest -q -n 3 --dist loadgroup --no-loadscope-reorder)
unset LIBEVRPC_PURE
require_plane() { "$1" --version; "$1" -m libevrpc.cli --version 2>&1 | grep -x 'data plane: C'; }

# Compile these tests once; else each worker would. The run itself reports errors.
compile_tests() { "$1" -m pytest --collect-only "${@:2}" >/dev/null || true; }

include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
copy=$(mktemp -d)
trap 'rm -r "$copy"' EXIT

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
  calls=(unit_test/{call,contract,native} --ignore unit_test/contract/test_run.py
    unit_test/server/test_{fork_safety,overload,processes,shortcuts,workers}.py)
  compile_tests "$oldest" "${calls[@]}"
  "$oldest" "${pytest[@]}" -m 'slow and (live or virtual)' "${calls[@]}"
  # These depend most on the interpreter: on its C API, its futures, asyncio and its bytecode.
  newest=$(tools/checks/venv_for.sh 3.15)
  require_plane "$newest"
  "$newest" "${pytest[@]}" -m live unit_test/native \
    unit_test/{client/test_futures,call/test_async,call/test_intercepted_replies,contract/test_clients}.py
fi

cp -r libevrpc center samples tools unit_test setup.cfg "$copy"
cd "$copy"
export PYTHONPATH=$copy
if [ $# = 0 ]; then
  sanitized=(unit_test/native
    unit_test/{client/test_stress,net/test_tls,server/test_plain_requests,server/test_workers}.py
    unit_test/{server/test_asyncio_reads,tools/test_fuzz_http2,tools/test_fuzz_wires}.py)
  compile_tests "$python" "${sanitized[@]}"  # before the sanitizers slow Python down
  # test_calls_leak_nothing takes long, and counts the blocks of Python's own allocator, which is off here.
  set -- "${pytest[@]}" -k 'not test_calls_leak_nothing' "${sanitized[@]}"
fi
folder=libevrpc/native
rm -f "$folder"/_native.*.so
cc -g -O1 -Wall -Wextra -Werror -fsanitize=address,undefined -fno-sanitize-recover=all -shared -fPIC \
  -isystem "$include" "$folder"/*.c -lm -o "$folder/_native.so"
# Python's own allocator would hide errors. The interpreter does not free all at its end.
export PYTHONMALLOC=malloc ASAN_OPTIONS=detect_leaks=0
LD_PRELOAD=$(cc -print-file-name=libasan.so)
export LD_PRELOAD
require_plane "$python"
"$python" "$@"
