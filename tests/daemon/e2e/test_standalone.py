"""A job of one node, whose launcher starts a daemon for itself."""

from __future__ import annotations

from rdzv.net import job_notes
from tests.support.certificates import make_certificates
from tests.support.e2e.harness import WITH_STORE, JobHarness
from tests.support.wire.ctl import Rdzvctl

SECRET = "0123456789abcdef-of-another-daemon"


def test_it_is_closed_to_others_and_ignores_the_settings_of_another_daemon(jobs: JobHarness, monkeypatch) -> None:
    """The user has exported the settings for the cluster's daemon."""
    make_certificates(jobs.directory)
    (jobs.directory / "token").write_text(SECRET)
    at = {name: str(jobs.directory / name) for name in ("token", "ca.crt", "server.crt", "server.key")}
    env = {
        "RENDEZVOUSD_TOKEN_FILE": at["token"],
        "RENDEZVOUSD_CLIENT_CA": at["ca.crt"],
        "RENDEZVOUSD_TLS_CERT": at["server.crt"],
        "RENDEZVOUSD_TLS_KEY": at["server.key"],
    }
    node = jobs.run("node", "--standalone", *WITH_STORE, env=env)
    jobs.world(1)
    [start] = jobs.progress(event="start")
    port = int(start["env"]["MASTER_PORT"])
    jobs.until(lambda: any(at.port == port for at in jobs.listeners()), "the store server has received the socket")
    assert jobs.listening_at() == {"127.0.0.1"}, "other machines reach no port, also not the bootstrap store"
    monkeypatch.setattr(job_notes, "read_all", list)  # only the launcher's user can read its note with the token
    stranger = Rdzvctl(start["env"]["RENDEZVOUSD_ENDPOINT"]).run("jobs")
    assert (stranger.code, "this daemon requires a token" in stranger.error) == (1, True)
    jobs.order("finish")
    assert node.ends() == 0
