"""Which events become messages, and how the daemon runs their command."""

import asyncio
import json
import logging

import psutil

from rendezvousd.app.event_command import EventCommand
from rendezvousd.common import notices
from rendezvousd.common.alert_kinds import BAD_NODE, SILENCE, SILENCE_OVER, SLOW_RANK, STALL
from rendezvousd.common.hosts import BadHost, Hosts, LostHost
from rendezvousd.common.notices import ALERT, BAD_HOST, END, LOST_HOST, HookEvent, Queue
from rendezvousd.common.vitals import Alert


def messages(*states):
    seen, found = notices.SeenEvents(), []
    for now, hosts, alerts in states:
        seen, events = notices.find(seen, hosts, alerts, now)
        found += events
    return found


def test_a_host_that_falls_silent_and_is_lost_is_one_message():
    alerts = [Alert(SILENCE, "node b is silent", 1)]
    lost = Hosts(lost=(LostHost(node_uid="1", machine="b", text="host b was lost"),))
    found = messages((0, Hosts(silent=("b",)), alerts), (30, lost, alerts), (31, lost, alerts))
    assert [(event.kind, event.hosts) for event in found] == [(LOST_HOST, ("b",))]


def test_a_loss_that_makes_a_suspect_is_one_message():
    suspect = BadHost(node_name="b", machine="b", evidence="breaks", reason="it was lost twice")
    hosts = Hosts(bad=(suspect,), lost=(LostHost(node_uid="1", machine="b", text="host b was lost"),))
    assert [event.kind for event in messages((0, hosts, [Alert(BAD_NODE, suspect.text)]))] == [LOST_HOST]


def test_the_end_of_a_trouble_is_no_message():
    assert messages((0, Hosts(), [Alert(SILENCE_OVER, "b is back"), Alert(BAD_NODE, "host b is cleared")])) == []


def test_an_alert_that_differs_only_in_its_numbers_is_sent_once_an_hour():
    texts = {
        0: "rank 1 on gpu-1 takes 1.5 times",
        9: "rank 2 on gpu-1 takes 2.25 times",
        10: "rank 9 on gpu-2 takes 2 times",
    }
    texts[3601] = "rank 1 on gpu-1 takes 3 times"
    found = messages(*((now, Hosts(), [Alert(SLOW_RANK, text, now)]) for now, text in texts.items()))
    assert [(event.alert, event.text) for event in found] == [(SLOW_RANK, texts[now]) for now in (0, 10, 3601)]


def test_waiting_events_keep_their_order_and_their_kinds():
    events = [
        HookEvent(ALERT, ("1",), alert=STALL),
        HookEvent(ALERT, ("2",), alert=SLOW_RANK),
        HookEvent(BAD_HOST, ("3",)),
    ]
    events += [HookEvent(END, ("4",)), HookEvent(ALERT, ("5",), alert=STALL), HookEvent(END, ("6",))]
    queue = Queue(spent_until=1e9)
    for event in events:
        queue = queue.put(event)
    assert (list(queue.waiting), queue.due_at()) == (events, 0.0)


def test_a_command_that_hangs_is_killed_and_delays_no_other_job(tmp_path, caplog):
    out, pid = tmp_path / "out", tmp_path / "pid"
    command = f"[ $RENDEZVOUSD_EVENT_KIND = alert ] && {{ sleep 1000 & echo $! >{pid}; wait; }}; cat >>{out}"
    text = f"$(touch {tmp_path}/ran) `touch {tmp_path}/ran`; made-up-secret-0"

    async def scene():
        runner = EventCommand(command, {"PATH": "/usr/bin:/bin", "RENDEZVOUSD_TOKEN": "made-up-secret-0"}, limit_s=2)
        runner.put("slow", HookEvent(ALERT, ("hangs",)))
        runner.put("slow", HookEvent(END, ("over",)))
        runner.put("other", HookEvent(END, (text,)))
        while not out.exists() or out.read_text().count("\n") < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await runner.close()

    with caplog.at_level(logging.WARNING):
        asyncio.run(scene())
    other, slow = map(json.loads, out.read_text().splitlines())
    assert (other["text"], slow["job"]) == (f"other: {text}".replace("made-up-secret-0", "[removed]"), "slow")
    assert not (tmp_path / "ran").exists()
    assert "takes longer than 2 s" in caplog.text
    sleeper = int(pid.read_text())
    assert not psutil.pid_exists(sleeper) or psutil.Process(sleeper).status() == psutil.STATUS_ZOMBIE
