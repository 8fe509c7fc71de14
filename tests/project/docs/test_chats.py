"""The manual's lines for chats post what each service documents. The webhook is a server on loopback."""

import json
import os
import re
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from rendezvousd.common.notices import END, HookEvent, message
from tests.support import needs
from tests.support.paths import ROOT

pytestmark = pytest.mark.system(needs.program("curl"))

TEXT = """failed: "$(id)" isn't C:\\ü & 100%s, "text": "x"}"""


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.posted = (self.path, self.headers["Content-Type"], body)
        self.send_response(204)
        self.end_headers()


def post(chat):
    """Run the manual's lines for this chat. Return the path and the body of the request."""
    lines = re.search(
        rf"^# {chat}.*?\n(.*?)\n(\n|```)", (ROOT / "docs/clusters/bad-hosts.md").read_text(), re.M | re.S
    )[1]
    variables, stdin = message(HookEvent(END, (TEXT,), exit_code=1), "job")
    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        env = {**variables, "PATH": os.environ["PATH"], "WEBHOOK_URL": f"http://127.0.0.1:{server.server_port}/hook"}
        subprocess.run(["sh", "-c", f'{lines}\nsh -c "$PET_ON_EVENT"'], input=stdin, env=env, check=True, timeout=60)
    path, content_type, body = server.posted
    assert content_type == "application/json"
    return path, body


@pytest.mark.parametrize(("chat", "wanted"), [("Slack", "/hook"), ("Discord", "/hook/slack")])
def test_slack_and_discord_get_a_text(chat, wanted):
    path, body = post(chat)
    assert (path, body["text"]) == (wanted, f"job: {TEXT}")


def test_teams_gets_an_adaptive_card():
    block = {"type": "TextBlock", "wrap": True, "text": f"job: {TEXT}"}
    card = {"type": "AdaptiveCard", "version": "1.2", "body": [block]}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    assert post("Teams") == ("/hook", {"type": "message", "attachments": [attachment]})
