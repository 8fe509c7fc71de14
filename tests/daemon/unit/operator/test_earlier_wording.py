"""rdzvctl gets the same fields from the sentences of 0.12."""

from rdzv.operator import earlier_wording, records
from rendezvousd.v1 import rendezvous_pb2 as pb

SUSPECT = "host b may be bad: it alone has broken 2 rounds"


def view(**more):
    return pb.JobView(
        job_uid="uid",
        phase=pb.JOB_RUNNING,
        explain="round 3 runs: 2 nodes, 2 ranks",
        busy="on a, rank 0 saves",
        break_cause={"kind": pb.WORKER_FAILED, "text": "rank 1 failed; outage: next try in 4 s"},
        nodes=[{"node_name": "a"}, {"node_name": "b", "oddity": SUSPECT}],
        alerts=[{"kind": "bad-node", "text": SUSPECT}],
        **more,
    )


def fields(job):
    return job.explain_detail, job.busy_node, job.tried_cause, job.alert_is_standing, job.nodes[1].is_suspect


def test_the_view_of_an_old_daemon_gets_its_fields():
    assert fields(records.job(view())) == ("2 nodes, 2 ranks", "a", "rank 1 failed", True, True)


def test_the_sentences_of_a_later_daemon_are_not_read():
    job = records.job(view(alert_is_standing=False))
    assert fields(job) == (job.explain, "", "", False, False)


def test_an_old_break_by_chaos_and_an_old_untested_package_are_known():
    event = pb.JobEvent(kind=pb.JOB_EVENT_ROUND_BROKE, text="round 1 broke: rank 1 died (after a fault of --chaos)")
    package = pb.NotPreloaded(reason="it is neither tested nor in --learn-packages")
    assert (records.event(event).by, earlier_wording.is_untested(package)) == ("--chaos", True)
