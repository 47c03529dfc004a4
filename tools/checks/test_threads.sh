#!/usr/bin/env bash
# Run the tests on free-threaded Python that need no grpcio, which has no wheel there, and that depend
# most on threads: the contract suite, the races, the codecs in C and the handover of loops.
# Usage: tools/checks/test_threads.sh PYTHON [pytest arguments]   (with arguments: only these)
set -euo pipefail
python=$(tools/checks/venv_for.sh "$1")
shift
unset LIBEVRPC_PURE PYTHON_GIL

state=$("$python" -m libevrpc --version)
echo "$state"
[[ $state = *$'data plane: C for frames and headers\nGIL: off' ]]

[ $# != 0 ] || set -- unit_test/{contract,native,parallel,races} --ignore unit_test/contract/test_run.py \
  unit_test/server/test_{asyncio_reads,stuck,workers}.py
"$python" -m pytest -q -n 3 --dist loadgroup --no-loadscope-reorder "$@"
