"""The alert rules of config/deploy, as promtool evaluates them on given series."""

import json
import shutil
import subprocess

import pytest
from launch.process import ROOT

from unit_test.support.services import require

pytestmark = pytest.mark.live

END = "libevrpc_server_certificate_expiry_timestamp_seconds"
WARNING = "libevrpc_server_certificate_warning_timestamp_seconds"


@pytest.fixture
def check(tmp_path):
    """Give a function that compares, by minute and alert, the values of a label of what fires.

    Each series has a value a minute, in promtool's notation, and the time starts at 0.
    """
    require("" if shutil.which("promtool") else "promtool")

    def run(label, series, firing):
        queries = [
            {
                "expr": f'count by ({label}) (ALERTS{{alertname="{name}", alertstate="firing"}})',
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{{label}="{each}"}}', "value": 1} for each in found],
            }
            for (minute, name), found in firing.items()
        ]
        given = [{"series": name, "values": values} for name, values in series.items()]
        whole = {
            "rule_files": [str(ROOT / "config/deploy/libevrpc-alerts.yml")],
            "tests": [{"interval": "1m", "input_series": given, "promql_expr_test": queries}],
        }
        (tmp_path / "test.yml").write_text(json.dumps(whole))
        words = ["promtool", "test", "rules", str(tmp_path / "test.yml")]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    return run


def test_certificates(check):
    series = {}
    for name, warning, end, up in [
        ("scraped", "300x20", "600x20", "1x20"),
        ("refused", "300x9 stale", "600x9 stale", "1x9 0x10"),
        ("removed", "300x2 stale", "600x2 stale", "1x2 stale"),
        ("renewed", "300x7 3000x12", "600x7 3300x12", "1x20"),
        ("without_tls", "300x2 stale", "600x2 stale", "1x20"),
    ]:
        for metric, values in ((WARNING, warning), (END, end), ("up", up)):
            series[f'{metric}{{job="j", instance="{name}"}}'] = values
    firing = {
        (4, "LibevrpcCertificateExpiring"): [],
        (6, "LibevrpcCertificateExpiring"): ["scraped", "refused", "renewed"],
        (9, "LibevrpcCertificateExpiring"): ["scraped", "refused"],
        (10, "LibevrpcCertificateExpiring"): [],
        (9, "LibevrpcCertificateExpired"): [],
        (10, "LibevrpcCertificateExpired"): ["scraped", "refused"],
        (20, "LibevrpcCertificateExpired"): ["scraped", "refused"],
    }
    check("instance", series, firing)


def test_faults_raise_an_alert_and_other_errors_do_not(check):
    rates = {
        "faulty": {"calls": 100, "errors": 6, "faults": 6},
        "misused": {"calls": 100, "errors": 50, "faults": 0},
        "sound": {"calls": 100, "errors": 4, "faults": 4},
    }
    series = {
        f'libevrpc_center_service_{kind}_per_second{{job="j", service="{name}"}}': f"{rate}x10"
        for name, kinds in rates.items()
        for kind, rate in kinds.items()
    }
    check("service", series, {(6, "LibevrpcServiceErrors"): ["faulty"]})


def test_calls_that_are_stuck_for_a_minute(check):
    series = {
        'libevrpc_server_calls_stuck{instance="stuck"}': "0 1 1",
        'libevrpc_server_calls_stuck{instance="slow"}': "0 1 0",
    }
    firing = {(1, "LibevrpcServerStuck"): [], (2, "LibevrpcServerStuck"): ["stuck"]}
    check("instance", series, firing)


@pytest.mark.parametrize(
    ("counter", "alert"),
    [
        ("keys_abandoned", "LibevrpcKeysAbandoned"),
        ("key_failed_saves", "LibevrpcSavesFailing"),
        ("key_failed_timers", "LibevrpcTimersFailing"),
    ],
)
def test_failures_of_keys(check, counter, alert):
    metric = f"libevrpc_server_{counter}_total"
    series = {f'{metric}{{service="lossy"}}': "0x3 1x20", f'{metric}{{service="sound"}}': "0x20"}
    check("service", series, {(2, alert): [], (5, alert): ["lossy"], (20, alert): []})
