"""The alert rules and the dashboard in deploy/ use metrics that the daemon has."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http.metrics import Metrics
from tests.support import needs
from tests.support.paths import ROOT

DEPLOY = ROOT / "deploy"
RULES = DEPLOY / "prometheus" / "rendezvousd.rules.yml"
DASHBOARD = DEPLOY / "grafana" / "rendezvousd.json"
METRIC = re.compile(r"\b(?:rendezvousd|process)_\w+")
SUFFIXES = {"counter": ("_total",), "gauge": ("",), "histogram": ("_bucket", "_sum", "_count")}

# Series that must raise each alert, with their values from minute to minute
RAISED_BY = {
    "RendezvousdNoLeader": {"rendezvousd_leader": "0x60"},
    "RendezvousdBackendTrouble": {"rendezvousd_backend_trouble": "1x60"},
    "RendezvousdJobNotServed": {'rendezvousd_jobs{state="unserved"}': "1x60"},
    "RendezvousdJobWaits": {"rendezvousd_longest_wait_seconds": "0+60x60"},
    "RendezvousdJobFailed": {'rendezvousd_jobs_ended_total{outcome="failed"}': "0x55 1x5"},
    "RendezvousdJobStalls": {'rendezvousd_alerts_total{kind="stall"}': "0x57 1x3"},
    "RendezvousdBadHost": {"rendezvousd_bad_hosts": "1x60"},
    "RendezvousdJobAtRisk": {"rendezvousd_jobs_at_risk": "1x60"},
    "RendezvousdRoundsBreak": {'rendezvousd_round_breaks_total{cause="node lost"}': "0+1x60"},
    "RendezvousdNodesLost": {"rendezvousd_nodes_lost_total": "0+1x60"},
    "RendezvousdSlow": {
        'rendezvousd_event_loop_lag_seconds_bucket{le="5"}': "0x60",
        'rendezvousd_event_loop_lag_seconds_bucket{le="+Inf"}': "0+9x60",
    },
}
JOB = 'run_id="vision-1", token="vision"'
# The same, with the series of the job
OF_A_JOB = {
    "RendezvousdJobNotServed": {f'rendezvousd_job_state{{{JOB}, state="unserved"}}': "1x60"},
    "RendezvousdJobWaits": {f"rendezvousd_job_wait_seconds{{{JOB}}}": "0+60x60"},
    "RendezvousdJobFailed": {f'rendezvousd_job_state{{{JOB}, state="failed"}}': "_x55 1 stale"},
    "RendezvousdJobStalls": {f'rendezvousd_job_alert{{{JOB}, kind="stall"}}': "1x60"},
    "RendezvousdJobAtRisk": {f'rendezvousd_job_alert{{{JOB}, kind="at-risk"}}': "1x60"},
}
HEALTHY = {"rendezvousd_leader": "1x60"}

needs_promtool = pytest.mark.system(needs.program("promtool"))


@pytest.mark.parametrize("path", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_every_metric_that_is_used_exists(path: Path) -> None:
    families = text_string_to_metric_families(Metrics(LeaderGate(), lambda: 0).render().decode())
    exist = {family.name + suffix for family in families for suffix in SUFFIXES[family.type]}
    used = set(METRIC.findall(path.read_text()))
    assert len(used) > 5
    assert used - exist == set()


@needs_promtool
def test_each_alert_is_raised_by_its_trouble_only(tmp_path: Path) -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    assert alerts == list(RAISED_BY)
    query = 'count(ALERTS{{alertname="{}", alertstate="firing"}})'
    cases = [case(RAISED_BY[alert], {query.format(alert): 1}) for alert in alerts]
    evaluate(tmp_path, [*cases, case(HEALTHY, {query.format(alert): None for alert in alerts})])


@needs_promtool
def test_an_alert_about_a_job_fires_once_and_has_its_labels(tmp_path: Path) -> None:
    cases = []
    for alert, series in OF_A_JOB.items():
        queries = (f'count(ALERTS{{alertname="{alert}"{labels}}})' for labels in ("", f", {JOB}"))
        cases.append(case(RAISED_BY[alert] | series, dict.fromkeys(queries, 1)))
    evaluate(tmp_path, cases)


@needs_promtool
def test_every_query_of_the_dashboard_is_valid(tmp_path: Path) -> None:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 20
    evaluate(tmp_path, [case({}, {re.sub(r"\$__\w+", "5m", query): None for query in queries})])


def case(series: dict[str, str], expected: dict[str, int | None]) -> dict[str, Any]:
    """Return a case for promtool: these series, and the result of each query after an hour (None: nothing)."""
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": query,
                "eval_time": "1h",
                "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
            }
            for query, value in expected.items()
        ],
    }


def evaluate(directory: Path, cases: list[dict[str, Any]]) -> None:
    path = directory / "cases.json"  # JSON is YAML too
    path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": cases}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
