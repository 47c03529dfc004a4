"""Peers of 0.2.0 read today's typed messages wherever they read those of their own release."""

import json
import os
import subprocess

import pytest
from launch.process import ROOT

from unit_test.support.releases import python_with, unpacked

pytestmark = [pytest.mark.live, pytest.mark.slow]
PROGRAM = """
import json, random, sys
import libevrpc
from libevrpc.encoding.typed.codec import Codec
is_old = "register_type" not in libevrpc.__all__
if is_old:
    libevrpc.register_type = lambda *given, **more: None
    from libevrpc.encoding.typed.parts import check_hint
    todays = json.load(sys.stdin)
from unit_test.support.models import in_dataclass, model_kind, within

written, compared = {}, 0
for seed in range(300):
    rng = random.Random(seed)
    kind = model_kind(rng, 1)
    hint, make = rng.choice([kind, within(rng, kind), in_dataclass(kind)])
    value, content_type = make(rng), rng.choice([1, 1001])
    for errno, method in (1003, Codec.encode), (2002, Codec.encode_checked):
        key = f"{seed} {errno}"
        if not is_old:
            written[key] = method(Codec(hint, "", errno), value, content_type).hex()
            continue
        try:
            check_hint(hint)
            codec = Codec(hint, "", errno)
            before = codec.decode(method(codec, value, content_type), content_type)
        except libevrpc.EvrpcError:
            continue
        now = codec.decode(bytes.fromhex(todays[key]), content_type)
        if repr(before) == repr(value):
            assert repr(now) == repr(value), key
        compared += 1
print(json.dumps(compared if is_old else written))
"""


def test_requests_and_results_with_seeded_models(tmp_path):
    printed = b""
    for packages in ROOT, unpacked("34c4a97c", tmp_path):
        python, variables = python_with(packages, ROOT)
        command = [*python, "-c", PROGRAM]
        printed = subprocess.check_output(command, input=printed, env=os.environ | variables)
    assert json.loads(printed) > 60
