"""The daemon of a job moves between its nodes, with etcd or a folder as the arbiter."""

from __future__ import annotations

import json
import signal
import sys
import time

import pytest

from rdzv.net.arbiters import Etcd
from rdzv.net.endpoints import parse_endpoints
from rdzv.node.hosting.etcd_or_daemon import is_etcd
from rendezvousd.common.exit_codes import DRAINED, USAGE
from tests.support.e2e.harness import STAND_IN, WORKERS, frozen, until
from tests.support.e2e.moving_site import BIN, HERE, Site
from tests.support.etcd import etcd
from tests.support.ports import free_port
from tests.support.slow import slow
from tests.support.wire.secured_etcd import Authority, lock_up, speak_tls

pytestmark = pytest.mark.torch(False)


@pytest.fixture
def site(jobs, request):
    if request.param == "folder":
        yield Site(jobs, f"file://{jobs.directory}/meet")
    else:
        with etcd(jobs.directory) as cluster:
            yield Site(jobs, f"etcd://{','.join(cluster.endpoints)}", cluster)


def with_arbiters(*arbiters):
    return pytest.mark.parametrize("site", arbiters or [slow("etcd"), slow("folder")], indirect=True)


@pytest.mark.smoke
@with_arbiters(slow("etcd"), "folder")
def test_hosts_die_one_after_another_and_the_job_keeps_its_state(jobs, site):
    site.launch("abc", "1:3", restarts=2)
    world = jobs.world(3)
    jobs.order("rank-1", "exit 1")
    world = jobs.world(3, after=world)
    for size in (2, 1):
        host = site.host()
        host.kill()
        later = jobs.world(size, after=world)
        assert later.restart == 1
        assert host.name not in later.nodes
        assert all(name in (later.nodes[rank], host.name) for rank, name in enumerate(world.nodes[:size]))
        world = later
    assert "was lost" in site.ctl("events", "job")
    jobs.order("finish")
    assert site.nodes[world.nodes[0]].ends() == 0
    assert len(site.remains()) == (1 if site.cluster is None else 2), "only the outcome and the last hint are kept"
    assert not site.hint().address


@with_arbiters(slow("folder"))
def test_the_lead_leaves_a_drained_node_first(jobs, site):
    site.launch("ab", "1:2", options=["--drain-grace=60"], worker=[str(WORKERS / "saver.py")])
    world = jobs.world(2)
    host = site.host()
    host.send(signal.SIGTERM)
    (other,) = (node for node in site.nodes.values() if node is not host)
    assert jobs.world(1, after=world).restart == 0
    other.prints("hosting the rendezvous here")
    assert host.ends() == DRAINED
    assert not other.printed("was lost")


@with_arbiters(slow("folder"))
def test_a_late_launcher_learns_the_outcome_and_a_new_submission_runs(jobs, site):
    site.launch("a", "1:1")
    world = jobs.world(1)
    site.launch("b", "1:1")
    site.nodes["b"].prints("spare")
    with frozen(site.nodes["b"]):
        jobs.order("rank-0", "exit 7")
        assert site.nodes["a"].ends() == 7
    assert site.nodes["b"].ends() == 7
    site.launch("c", "1:1")
    jobs.world(1, after=world)
    jobs.order("finish")
    assert site.nodes["c"].ends() == 0


@with_arbiters()
def test_a_launcher_that_started_before_the_end_and_never_joined_learns_the_outcome(jobs, site):
    site.launch("a", "1:2")
    world = jobs.world(1)
    site.launch("b", "1:2")
    site.nodes["b"].prints("^run id")
    with frozen(site.nodes["b"]):
        time.sleep(3)  # longer than the margin between two clocks
        jobs.goes_on(world)
        jobs.order("finish")
        assert site.nodes["a"].ends() == 0
    assert site.nodes["b"].ends() == 0
    assert not jobs.progress(node="b")


@with_arbiters(slow("folder"))
def test_other_options_start_a_new_job_after_all_nodes_were_killed(jobs, site):
    site.launch("ab", "2")
    world = jobs.world(2)
    for node in site.nodes.values():
        node.kill()
    site.launch("c", "1")
    jobs.world(1, after=world)


@with_arbiters()
@pytest.mark.torch(True)
def test_the_job_store_and_is_current_follow_the_leader(jobs, site):
    script = jobs.directory / "count.py"
    script.write_text(
        "import os, time, rdzv\n"
        "store = rdzv.Store(scope='job')\n"
        "while not os.path.exists(os.environ['HARNESS_DIR'] + '/orders/finish'):\n"
        "    print('count', store.add(os.environ['HARNESS_NODE'], 1), rdzv.is_current(), flush=True)\n"
        "    time.sleep(0.05)\n"
    )
    site.launch("ab", "1:2", worker=[str(script)])

    def counts(node):
        return [int(line.split()[-2]) for line in node.text().splitlines() if "count " in line]

    jobs.until(lambda: all(map(counts, site.nodes.values())), "both count")
    jobs.alive(site.host().name, "--hosted-by")[0].kill()
    seen = len(counts(site.nodes["a"]))
    jobs.until(lambda: len(counts(site.nodes["a"])) > seen + 40, "the count goes on")
    assert counts(site.nodes["a"])[: seen + 40] == list(range(1, seen + 41))
    host = site.host()
    host.kill()
    (other,) = (node for node in site.nodes.values() if node is not host)
    other.prints(r"^round \d+: 1 node")
    seen = len(counts(other))
    jobs.until(lambda: len(counts(other)) > seen, "the next worker counts")
    assert counts(other) == sorted(set(counts(other)))


@with_arbiters(slow("folder"))
@pytest.mark.torch(True)
def test_stock_torchrun_follows_the_leader(jobs, site):
    line = ["--rdzv-backend=rendezvousd", f"--rdzv-endpoint={site.endpoint}", "--rdzv-id=job", "--nnodes=1:2", HERE]
    for name in "ab":
        conf = f"--rdzv-conf=trust_folder=1,leader_ttl=2,node_name={name},last_call_timeout=20"
        env = {"PET_START_METHOD": "spawn"}
        site.nodes[name] = jobs.start(name, str(BIN / "torchrun"), *line, conf, "--max-restarts=3", *STAND_IN, env=env)
    world = jobs.world(2)
    host = site.host()
    for process in jobs.alive(host.name):
        process.kill()
    assert host.name not in jobs.world(1, after=world).nodes
    jobs.order("finish")
    assert [node.ends() for node in site.nodes.values() if node is not host] == [0]


@with_arbiters(slow("folder"))
@pytest.mark.torch(True)
def test_a_process_that_joins_by_itself_follows_the_leader(jobs, site):
    code = (
        "import os, time, rdzv, torch.distributed as dist\n"
        f"rdzv.join({site.endpoint!r}, 'job', min_nodes=1, max_nodes=2, node_name=os.environ['HARNESS_NODE'],\n"
        "          local_addr='127.0.0.1', conf='trust_folder=1,leader_ttl=2,last_call_timeout=20')\n"
        "for world in rdzv.rounds():\n"
        "    with world.process_group('gloo'):\n"
        "        print('size', dist.get_world_size(), flush=True)\n"
        "        while dist.get_world_size() == 2:\n"
        "            dist.barrier(); time.sleep(0.05)\n"
    )
    site.nodes = {name: jobs.start(name, sys.executable, "-c", code) for name in "ab"}
    jobs.until(lambda: all("size 2" in node.text() for node in site.nodes.values()), "both train")
    host = site.host()
    for process in jobs.alive(host.name):
        process.kill()
    (other,) = (node for node in site.nodes.values() if node is not host)
    assert other.ends() == 0
    assert "size 1" in other.text()


@pytest.mark.parametrize("backend", ["etcd", slow("etcd-v2")])
def test_torchruns_line_for_etcd_uses_this_etcd(jobs, backend):
    with etcd(jobs.directory) as cluster:
        line = [f"--rdzv-backend={backend}", f"--rdzv-endpoint={cluster.endpoints[0]}", "--rdzv-conf=etcd_prefix=/t"]
        node = jobs.run("a", *line, "--no-python", "printenv", "RENDEZVOUSD_ENDPOINT")
        assert node.ends() == 0
        assert f"etcd://{cluster.endpoints[0]}/t\n" in node.text()
        assert not node.printed("warning")


@pytest.mark.slow
def test_torchruns_line_for_etcd_still_finds_a_daemon(jobs):
    endpoint = jobs.daemon().endpoint
    line = ["--rdzv-backend=etcd", f"--rdzv-endpoint={endpoint}", "--rdzv-id=job"]
    assert jobs.run("a", *line, "--no-python", "true").ends() == 0
    assert jobs.job().run_id == "job"


@pytest.mark.slow
def test_torchruns_line_for_a_file_uses_a_folder(jobs):
    line = ["--rdzv-backend=c10d", f"--rdzv-endpoint={jobs.directory}/store", "--rdzv-conf=store_type=file"]
    node = jobs.run("a", *line, "--no-python", "true")
    assert node.ends() == 0
    assert (jobs.directory / "store/none/format").exists()
    assert not node.printed("warning")


@with_arbiters(slow("folder"))
def test_a_job_in_a_folder_is_closed_to_strangers(jobs, site):
    site.launch("a", "1:2")
    jobs.world(1)
    stranger = jobs.launch("x", "1:2", endpoint=site.hint().address, options=["--host-daemon=never"])
    assert stranger.ends() == USAGE
    assert stranger.printed("token")
    (start,) = jobs.progress(event="start")
    assert next((jobs.directory / "meet").glob(".xsecret-*")).read_text().strip() not in json.dumps(start)


@pytest.mark.slow
def test_a_folder_that_is_missing_or_local_is_refused(jobs):
    missing = jobs.launch("a", "1", endpoint=f"file://{jobs.directory}/no/such")
    local = jobs.launch("b", "2", endpoint="file:///dev/shm/rendezvous")
    assert [missing.ends(), local.ends()] == [USAGE, USAGE]
    assert missing.printed("No such file or directory; check the path")
    assert local.printed("is on tmpfs, which is local.*trust_folder=1")


@with_arbiters(slow("folder"))
def test_workers_train_on_while_the_folder_is_away(jobs, site):
    site.launch("ab", "2", restarts=1)
    world = jobs.world(2)
    (jobs.directory / "meet").rename(jobs.directory / "away")
    for node in site.nodes.values():
        node.prints("no daemon, training continues.*cannot be used: No such file")
    jobs.goes_on(world)
    (jobs.directory / "away").rename(jobs.directory / "meet")
    for node in site.nodes.values():
        node.prints("the daemon is back")
    jobs.goes_on(world)
    jobs.order("finish")
    assert [node.ends() for node in site.nodes.values()] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["etcd", "etcd-v2"])
def test_torchruns_keys_for_tls_open_etcd(jobs, backend):
    ca = Authority(jobs.directory)
    good = ca.sign("good")
    keys = ("cacert", "cert", "key") if backend == "etcd" else ("ca_cert", "ssl_cert", "ssl_cert_key")
    conf = ",".join(f"{key}={path}" for key, path in zip(keys, (ca.pem, f"{good}.pem", f"{good}.key"), strict=True))
    with etcd(jobs.directory) as cluster:
        speak_tls(cluster.members[0], good, clients=ca)
        line = [
            f"--rdzv-backend={backend}",
            f"--rdzv-endpoint={cluster.endpoints[0]}",
            f"--rdzv-conf=protocol=https,{conf}",
        ]
        node = jobs.run("a", *line, "--no-python", sys.executable, "-c", "import rdzv; print(rdzv.is_current())")
        assert node.ends() == 0
        assert "True" in node.text()


@with_arbiters(slow("etcd"))
def test_etcd_with_a_password_and_a_dead_member_serves_and_a_wrong_password_is_named(jobs, site):
    lock_up(site.cluster.members[0])
    password = jobs.directory / "password"
    password.write_text("wrong\n")
    members = f"127.0.0.1:{free_port()},localhost:{site.cluster.members[0].client_port}"
    site.endpoint = f"etcd://{members}?user=root&password_file={password}"
    site.launch("a", "1")
    site.nodes["a"].prints("waiting for a daemon.*invalid user ID or password")
    password.write_text("root's\n")
    jobs.world(1)
    assert site.host().name == "a"


@pytest.mark.slow
def test_a_standing_daemon_keeps_its_jobs_and_stores_in_a_folder(jobs):
    options = ("--backend=folder", f"--folder={jobs.directory}/state", "--folder-ttl=1", "--trust-folder")
    first = jobs.daemon(*options)
    node = jobs.launch("a")
    world = jobs.world(1)
    site = Site(jobs, first.endpoint)
    site.ctl("store", "job", "set", "best", "0.9")
    first.process.kill()
    first.process.wait()
    jobs.daemon(*options, listen=first.endpoint)
    assert site.ctl("store", "job", "get", "best").strip() == "0.9"
    jobs.goes_on(world)
    jobs.order("finish")
    assert node.ends() == 0


@with_arbiters()
def test_an_operators_drain_and_options_outlive_the_host(jobs, site):
    site.launch("abc", "1:3")  # these workers never call should_stop(), so the drain lasts
    world = jobs.world(3)
    host = site.host()
    drained = next(node for node in site.nodes.values() if node is not host)
    assert drained.name in site.ctl("why", drained.name)
    site.ctl("set", "job", "max_restarts=7", "--yes")
    draining = jobs.start(
        "ctl", str(BIN / "rdzvctl"), f"--endpoint={site.endpoint}", "drain", drained.name, "--grace=100", "--yes"
    )
    drained.prints("drain")
    host.kill()
    assert drained.ends() == DRAINED
    later = jobs.world(1, after=world)
    assert jobs.progress(event="start", round=later.round)[0]["env"]["TORCHELASTIC_MAX_RESTARTS"] == "7"
    draining.kill()


def with_tls(jobs, names):
    """Return the variables of a node whose daemon has a certificate with these names."""
    ca = Authority(jobs.directory / "tls")
    server, client = ca.sign("server", names), ca.sign("client")
    files = {"CA": ca.pem, "CERT": f"{client}.pem", "KEY": f"{client}.key"}
    found = {f"RENDEZVOUSD_CLIENT_{name}": str(path) for name, path in files.items()}
    files = {"CLIENT_CA": ca.pem, "CERT": f"{server}.pem", "KEY": f"{server}.key"}
    return found | {f"RENDEZVOUSD_TLS_{name}": str(path) for name, path in files.items()}


@with_arbiters()
@pytest.mark.parametrize("names", ["IP:127.0.0.1", "DNS:localhost"])
def test_a_daemon_with_mutual_tls_moves_under_a_name_of_its_certificate(jobs, site, names, monkeypatch):
    env = with_tls(jobs, names)
    site.launch("ab", "1:2", env=env)
    world = jobs.world(2)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    assert site.hint().address.startswith(f"{names.partition(':')[2]}:")
    host = site.host()
    host.kill()
    assert host.name not in jobs.world(1, after=world).nodes
    assert site.host() is not host


@with_arbiters(slow("folder"))
def test_a_node_that_cannot_host_with_tls_prints_why(jobs, site):
    env = with_tls(jobs, "DNS:elsewhere")
    site.launch("a", "1", env=env)
    site.launch("b", "1", env={name: it for name, it in env.items() if name.startswith("RENDEZVOUSD_CLIENT")})
    assert site.nodes["a"].ends() == USAGE
    assert site.nodes["a"].printed(r"has no name of this host \(127.0.0.1, localhost, ")
    site.nodes["b"].prints("only a node that has RENDEZVOUSD_TLS_CERT hosts it")


@pytest.mark.slow
def test_torchruns_line_waits_for_an_etcd_that_starts_late(jobs):
    with etcd(jobs.directory) as cluster:
        cluster.members[0].kill()
        line = ["--rdzv-backend=etcd", f"--rdzv-endpoint={cluster.endpoints[0]}", "--host-daemon=never"]
        node = jobs.run("a", *line, "--no-python", "true")
        node.prints("neither an etcd nor a daemon answers")
        cluster.members[0].start()
        node.prints("no daemon leads job 'none' at etcd://")


@pytest.mark.slow
def test_torchruns_line_for_etcd_hosts_a_daemon_if_it_names_this_node(jobs):
    line = ["--rdzv-backend=etcd", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--rdzv-id=job"]
    node = jobs.run("a", *line, "--no-python", "true")
    assert node.ends() == 0
    assert node.printed("hosting the rendezvous")


@pytest.mark.slow
def test_an_etcd_is_recognised_with_wrong_keys_and_a_daemon_beside_it_wins(jobs):
    ca = Authority(jobs.directory / "tls")
    good, bad = ca.sign("good"), Authority(jobs.directory / "other").sign("bad")
    daemon = parse_endpoints(jobs.daemon().endpoint)
    tls = (f"--tls-cert={good}.pem", f"--tls-key={good}.key", f"--tls-client-ca={ca.pem}")
    secured = parse_endpoints(jobs.daemon(*tls).endpoint)
    with etcd(jobs.directory) as cluster:
        members = parse_endpoints(cluster.endpoints[0])
        assert is_etcd(Etcd(members), daemon) is False
        assert is_etcd(Etcd(members), parse_endpoints(f"127.0.0.1:{free_port()}")) is True
        speak_tls(cluster.members[0], good, clients=ca)
        until(lambda: is_etcd(Etcd(members), members), "etcd is back")
        for keys in ({}, *({"cert": f"{it}.pem", "key": f"{it}.key"} for it in (good, bad, "missing"))):
            found = [is_etcd(Etcd(at, **keys), at) for at in (members, daemon, secured)]
            assert found == [True, False, False], keys
