"""The hosts of --hosts and of a host file."""

import pytest

from rdzv.node.ssh.hosts import SshHost, parse_file, parse_list


def test_a_list_has_names_addresses_and_users():
    names = ["a", "me@b.example", "10.0.0.1", "fe80::1%eth0", "me@corp@gate"]
    assert parse_list(", ".join(names) + ",") == [SshHost(name) for name in names]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a,-oProxyCommand=x", "begins with -"),
        ("me@-b", "begins with -"),
        ("-l@b", "begins with -"),
        ("a;b", "is no host"),
        ("$(b)", "is no host"),
        ("node[1-4]", "is no host"),
        ("a:22", "set a port in ~/.ssh/config"),
        ("a,b,a", "a is given twice"),
        (" , ", "expected hosts"),
    ],
)
def test_a_bad_list_is_refused(text, why):
    with pytest.raises(ValueError, match=why):
        parse_list(text)


@pytest.mark.parametrize(
    "text",
    [
        "a slots=2\nb slots=4\n",
        "# cluster\n\n  a\tslots = 2  # old\nb\u00a0SLOTS=4",
        "a slots=2 max_slots=8\nb max-slots=4\n",
        "a\nb\nb\na\nb\nb\n",
    ],
)
def test_a_file_has_slots_in_each_form(text):
    assert parse_file(text) == [SshHost("a", 2), SshHost("b", 4)]


def test_a_line_may_pick_gpus_and_have_keys_of_other_tools():
    found = parse_file("a gpus=2,3\nb count=2 slots-max=8 port=22")
    assert found == [SshHost("a", 2, "2,3"), SshHost("b", 2, unread=("port",))]


def test_a_host_without_slots_has_none():
    assert parse_file("a\nb slots=2") == [SshHost("a"), SshHost("b", 2)]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a\n-b", "line 2: -b begins with -"),
        ("a b", "line 1: unexpected b"),
        ("a slot=2", "line 1: unexpected slot=2"),
        ("a slots=2 slots=3", "line 1: unexpected slots=3"),
        ("a slots=0", "line 1: slots=0"),
        ("a slots=", "line 1: slots="),
        ("a slots=2\na", "line 2: a is given twice"),
        ("a gpus=0,0", "different GPUs"),
        ("a gpus=", "different GPUs"),
        ("a slots=4 gpus=4", "more than the GPUs"),
        pytest.param("".join(f"n{number}\n" for number in range(20_000)), "at most 16384 hosts", id="many"),
        pytest.param("a\n" * 300_000, "line 1025: a is on more than", id="repeated"),
        pytest.param("a" + " " * 300_000 + "x", "^line 1: it has more than 1000 characters;.{,60}$", id="long"),
        ("# none\n", "has no host"),
    ],
)
def test_a_bad_file_is_refused_with_its_line(text, why):
    with pytest.raises(ValueError, match=why):
        parse_file(text)
