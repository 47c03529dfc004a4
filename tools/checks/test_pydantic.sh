#!/usr/bin/env bash
# Run everyday typed calls with the oldest Pydantic that docs/reference/types.md names. The other
# tests need a later one, so this release lies in a folder of its own, before those of the venv.
# Usage: tools/checks/test_pydantic.sh [PYTEST OPTIONS]
set -euo pipefail
release=$(sed -n 's/^libevrpc works with Pydantic \([0-9.]*[0-9]\) .*/\1/p' docs/reference/types.md)
[ -n "$release" ] || { echo 'docs/reference/types.md names no oldest Pydantic' >&2; exit 1; }

python=.venv/bin/python
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
.venv/bin/uv pip install --quiet --python "$python" --target "$folder" "pydantic==$release.0"
export PYTHONPATH=$folder
"$python" -c "import pydantic; print('Pydantic', pydantic.VERSION); assert pydantic.VERSION == '$release.0'"
"$python" -m pytest -q unit_test/interop/test_oldest_pydantic.py "$@"
