"""The files in examples/monitoring work with the real Prometheus."""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

import paxos
from nodes import DEADLINE, PATIENT, book
from paxos.alarm import HELP
from paxos.remote.metrics.catalog import OF_GROUP, OF_NODE
from process_cluster import wait_until
from scraping import get
from sources import TOP

FOLDER = TOP / "examples" / "monitoring"
RULES = {rule["alert"]: rule for rule in yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"][0]["rules"]}
#: For each alert: series with one sample each minute, first in a good state, and then in a bad one.
CASES = {
    "PaxosNoNodes": {'up{job="paxos"}': ("0x20", "1x10 stale"), 'up{job="other"}': ("1x20", "1x20")},
    "PaxosAlarm": {
        'paxos_alarm_active{kind="bug"}': ("1x19 0", "1x20"),
        'paxos_alarm_active{kind="insecure"}': ("1x20", "1x20"),
    },
    "PaxosNotHealthy": {
        'paxos_cluster_healthy{node_id="1"}': ("1x17 0x2", "0x20"),
        'paxos_cluster_healthy{node_id="2"}': ("1x20", "1x20"),
    },
    "PaxosBuildsDiffer": {
        'paxos_build_info{node_id="1", build="new", kinds_hash="a"}': ("1x70", "1x70"),
        'paxos_build_info{node_id="2", build="new", kinds_hash="a"}': ("1x70", "1x70"),
        'paxos_build_info{node_id="3", build="old", kinds_hash="a"}': ("_x11 1x59", "_x10 1x60"),
        'paxos_build_info{node_id="4", build="of other kinds", kinds_hash="b"}': ("1x70", "1x70"),
        'paxos_build_info{job="other", build="of another cluster", kinds_hash="a"}': ("1x70", "1x70"),
    },
    "PaxosNodeDown": {'up{job="paxos"}': ("1x20", "0x20")},
    "PaxosClusterDown": {'up{job="paxos"}': ("1x20", "0x20"), 'paxos_ready{job="paxos"}': ("1x20", "1")},
    "PaxosNodeStuck": {"paxos_healthy": ("1x20", "0x20")},
    "PaxosNodeNotReady": {"paxos_ready": ("1x15 0x4", "0x20")},
    "PaxosNoLeader": {'paxos_groups{state="no_leader"}': ("0x19 1", "1x20")},
    "PaxosFrequentElections": {"paxos_leadership": ("1x15 2 3 4", "1+1x20")},
    "PaxosLowDiskSpace": {"paxos_disk_free_bytes": ("9000000000x20", "9000000000-100000000x20")},
    "PaxosProposalsFail": {
        'paxos_proposals_total{outcome="applied"}': ("0+100x20", "0+100x20"),
        'paxos_proposals_total{outcome="unknown"}': ("0+1x20", "0+10x20"),
    },
    "PaxosSlowDisk": {
        'paxos_log_write_duration_seconds_bucket{le="0.1"}': ("0+100x20", "0+90x20"),
        'paxos_log_write_duration_seconds_bucket{le="0.25"}': ("0+100x20", "0+100x20"),
        'paxos_log_write_duration_seconds_bucket{le="+Inf"}': ("0+100x20", "0+100x20"),
    },
}


class Numbers(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> int:
        return int(value)


def test_each_alert_has_instructions() -> None:
    assert [name for name, rule in RULES.items() if not rule["annotations"].get("description")] == []


def test_files_and_pages_name_only_metrics_that_exist() -> None:
    for path in [
        *FOLDER.iterdir(),
        *[TOP / f"docs/how-to/{name}.md" for name in ("deploy", "monitor")],
    ]:
        named = set(re.findall(r"\bpaxos_(\w+?)(?:_bucket|_sum|_count)?\b", path.read_text()))
        assert named <= {*OF_NODE, *OF_GROUP}, path


@pytest.mark.programs
def test_each_alert_fires_only_in_its_bad_state(tmp_path: Path) -> None:
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": series, "values": values[bad]} for series, values in CASES[name].items()],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{alertname="{name}", alertstate="firing"}})',
                    "eval_time": "70m" if name == "PaxosBuildsDiffer" else "20m",
                    "exp_samples": [{"labels": "{}", "value": 1}] * bad,
                }
            ],
        }
        for name in RULES
        for bad in (False, True)
    ]
    (tmp_path / "t.yml").write_text(yaml.dump({"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "t.yml"], check=True)


@pytest.mark.programs
def test_the_alert_of_each_kind_of_alarm_lasts_for_an_hour_and_ends_with_the_alarm(tmp_path: Path) -> None:
    critical = {"apply-failed", "disk-full", "diverged", "majority-lost", "restart-needed", "wrong-code"}
    assert critical <= HELP.keys()
    firing = [
        {"labels": f'{{kind="{kind}", severity="{"critical" if kind in critical else "warning"}"}}', "value": 1}
        for kind in HELP.keys() - {"insecure"}
    ]
    query = 'count by (kind, severity) (ALERTS{alertname="PaxosAlarm", alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [{"series": f'paxos_alarm_active{{kind="{kind}"}}', "values": "1x60 0"} for kind in HELP],
        "promql_expr_test": [
            {"expr": query, "eval_time": at, "exp_samples": samples}
            for at, samples in (("0m", firing), ("60m", firing), ("61m", []))
        ],
    }
    (tmp_path / "t.yml").write_text(yaml.dump({"rule_files": [str(FOLDER / "alerts.yml")], "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "t.yml"], check=True)


@pytest.mark.programs
def test_prometheus_fills_the_dashboard_and_fires_an_alert(tmp_path: Path) -> None:
    cluster, metrics, web = book(), book(), book(1)[1]
    shutil.copy(FOLDER / "alerts.yml", tmp_path)
    config = (FOLDER / "prometheus.yml").read_text().replace("15s", "500ms")
    (tmp_path / "prometheus.yml").write_text(
        re.sub(r"10\.0\.0\.(\d):9464", lambda found: metrics[int(found[1])], config)
    )

    def ask(query: str) -> Any:
        status, text = get(web, f"/api/v1/query?{urlencode({'query': query})}")
        assert status in (0, 200, 503), f"{query}: {text}"
        return json.loads(text)["data"]["result"] if status == 200 else []

    def firing() -> set[str]:
        return {found["metric"]["alertname"] for found in ask('ALERTS{alertstate="firing"}')}

    with ExitStack() as stack:
        for id_, at in metrics.items():
            node = paxos.SyncNode.open(
                tmp_path / str(id_), node_id=id_, cluster=cluster, state_machine=Numbers, metrics=at, **PATIENT
            )
            stack.enter_context(node)
        command = [
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=db",
            f"--web.listen-address={web}",
        ]
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=tmp_path)).kill)
        node.propose(b"1", timeout=DEADLINE)
        subprocess.run(["promtool", "check", "metrics"], input=get(at, "/metrics")[1], text=True, check=True)
        wait_until(lambda: ask("sum(paxos_ready) == 3"), "Prometheus sees three ready nodes")
        wait_until(lambda: ask("count(paxos_cluster_healthy) == 3"), "Prometheus has the verdicts")
        assert firing() == set()
        assert ask('count(paxos_build_info{build!="", kinds_hash!=""}) == 3')
        for rule in RULES.values():
            for selector in re.findall(r"\w+\{.*?\}", rule["expr"]):
                assert ask(selector), "a rule names a label that does not exist"

        with pytest.raises(paxos.StateMachineFailed):
            node.propose(b"no number", timeout=DEADLINE)
        wait_until(lambda: "PaxosAlarm" in firing(), "the alert fires")

        for panel in json.loads((FOLDER / "dashboard.json").read_text())["panels"]:
            for target in panel["targets"]:
                query = target["expr"].replace("$job", "paxos").replace("$group", "").replace("$__rate_interval", "1m")
                wait_until(partial(ask, query), f"the panel {panel['title']!r} has data")
