"""What `rdzvctl startup` shows of compiling, and which options it advises."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from rdzv.bare.warm.preload.lesson import Lesson, named_task
from rdzv.bare.warm.preload.tested import UNTESTED
from rdzv.operator import startup
from rendezvousd.v1 import rendezvous_pb2 as pb


@pytest.fixture
def shown(monkeypatch):
    monkeypatch.setattr(startup, "get_job", lambda *_: SimpleNamespace(id="job"))

    def show(*startups):
        reply, parts = pb.GetStartupsReply(nodes=[{"startup": it} for it in startups]), []
        printer = SimpleNamespace(for_programs=False, text=parts.append, table=lambda *table: parts.append(str(table)))
        startup.startup(SimpleNamespace(call=lambda *_: reply), Namespace(job="job"), printer)
        return "\n".join(parts)

    return show


@pytest.mark.parametrize(
    ("fields", "is_advised"),
    [
        ({"round": 2}, True),
        ({"round": 1}, False),
        ({"round": 2, "stop_ms": 0}, False),
        ({"round": 2, "has_compile_cache": True}, False),
    ],
)
def test_the_compile_cache_is_advised_only_if_a_new_node_has_compiled_in_a_restart(shown, fields, is_advised):
    text = shown({"compiled_us": 46_000_000, **fields})
    assert "46.000 s" in text
    assert ("--compile-cache" in text) is is_advised
    assert "--compile-cache" not in shown(fields)


def test_a_package_that_any_zygote_has_refused_is_not_advised(shown):
    untested = [
        {"package": name, "reason": f"it {UNTESTED}", "cost_ms": 900, "is_untested": True} for name in ("ray", "slow")
    ]
    refused = [{"package": "ray", "reason": "it starts 1 thread(s)", "cost_ms": 100}]
    assert "--learn-packages=slow would" in shown({"not_preloaded": untested}, {"not_preloaded": refused})


def test_a_refusal_is_the_reason_of_a_package_with_untested_parts():
    lesson = Lesson((), (), 0.0)
    lesson.left_out["forecast.auto"] = ["ray", "starts a thread"]
    lesson.done(named_task((), is_slow=False), ["forecast.models"])
    assert lesson.not_preloaded() == [("forecast", "it imports ray, which starts a thread", 0.0, False)]
