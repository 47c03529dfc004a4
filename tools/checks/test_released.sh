#!/usr/bin/env bash
# Run the contract suite and the samples of the last release, unchanged, on today's packages.
# Today's tests change together with the source, so they can miss what breaks a released program.
# Usage: tools/checks/test_released.sh [PYTEST OPTIONS]
set -euo pipefail
release=34c4a97c  # 0.2.0
tests=(unit_test/contract unit_test/interop/test_samples.py unit_test/protocols/mprpc/test_sample.py)
excluded=(
  # It repeats the suite in one process, which takes minutes. Set LIBEVRPC_PURE=1 for that run.
  unit_test/contract/test_run.py::test_the_rules_hold_without_the_data_plane_too
)

root=$PWD python=$PWD/.venv/bin/python
git cat-file -e "$release" 2>/dev/null || {
  echo "this needs a clone with the commit $release: try git fetch --unshallow" >&2; exit 1; }
copy=$(mktemp -d)
export PYTHONPYCACHEPREFIX=$root/.venv/pycache  # the dependencies are compiled there already
trap 'rm -rf "$copy" "$PYTHONPYCACHEPREFIX$copy"' EXIT
# The release's own packages are never unpacked, so no test or child process can import them.
git archive "$release" config samples tools unit_test setup.cfg | tar x -C "$copy"
ln -s "$root/libevrpc" "$root/center" "$copy"
cd "$copy"
export PYTHONPATH=$copy
for package in libevrpc center; do
  found=$("$python" -c "import $package; print($package.__path__[0])")
  [ "$found" -ef "$root/$package" ] || { echo "$package is imported from $found" >&2; exit 1; }
done
echo "the tests of $release, on the packages in $root"

run() { "$python" -m pytest -q "${excluded[@]/#/--deselect=}" "$@"; }
run samples/shop -o pythonpath=samples/shop
run -n 3 --dist loadgroup --no-loadscope-reorder "${tests[@]}" "$@"
