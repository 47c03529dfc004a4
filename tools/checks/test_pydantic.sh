#!/usr/bin/env bash
# Run everyday typed calls with the oldest Pydantic that docs/reference/types.md names. The other
# tests need a later one, so this release lies in a folder of its own, before those of the venv.
# Usage: tools/checks/test_pydantic.sh [PYTEST OPTIONS]
set -euo pipefail
release=$(sed -n 's/^libevrpc works with Pydantic \([0-9.]*[0-9]\) .*/\1/p' docs/reference/types.md)
[ -n "$release" ] || { echo 'docs/reference/types.md names no oldest Pydantic' >&2; exit 1; }

# That release has no wheels for the later Pythons.
python=.venv/bin/python
if ! "$python" -c 'import sys; sys.exit(sys.version_info >= (3, 13))'; then
  older=$("$python" tools/checks/find_pythons.py 3.11 3.12 | sed -n 1p)
  [ -n "$older" ] || { echo 'make test-pydantic: it needs Python 3.11 or 3.12, so no test runs' >&2; exit 0; }
  python=$(tools/checks/venv_for.sh "$older")
fi

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
.venv/bin/uv pip install --quiet --python "$python" --target "$folder" "pydantic==$release.0"
export PYTHONPATH=$folder
"$python" -c "import pydantic; print('Pydantic', pydantic.VERSION); assert pydantic.VERSION == '$release.0'"
"$python" -m pytest -q unit_test/interop/test_oldest_pydantic.py "$@"
