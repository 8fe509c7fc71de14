// Ask the daemon for a state each second, and show a banner while it does not answer.

import { $, moment } from "./parts.js";
import { afterClick, setText } from "./update.js";

const REFRESH_MS = 1000;
const LATE_MS = 5000;
const GIVE_UP_MS = 15000; // then the request is sent again, because its connection may be dead

let following = new AbortController();

function showBanner(text) {
  setText($("stale"), text);
  $("stale").hidden = !text;
}

// Call `show` with each state of `query`, and `refuse` with the status if the daemon has none for it.
export async function follow(query, show, refuse) {
  following.abort();
  const { signal } = (following = new AbortController());
  let shownAt = 0;
  const showTrouble = (text) => {
    if (!signal.aborted) showBanner(shownAt ? `${text} What you see is from ${moment(shownAt)}.` : text);
  };
  showBanner("");
  while (!signal.aborted) {
    const late = setTimeout(showTrouble, LATE_MS, "The daemon does not answer.");
    const reply = await ask(`/api/job?${new URLSearchParams(query)}`, signal);
    clearTimeout(late);
    await afterClick();
    if (signal.aborted) return;
    if (reply.status === 401) return location.assign(`/login${location.hash}`);
    if (reply.hasCookie) $("logout").hidden = false;
    if (reply.status === 200 && reply.state) {
      shownAt = Date.now() / 1000;
      try {
        show(reply.state);
        showBanner("");
      } catch (error) {
        showBanner("This page cannot show the daemon's reply. Reload it.");
        reportError(error);
      }
    } else if (reply.status === 403 || (reply.status === 404 && reply.state?.problem)) {
      shownAt = 0;
      refuse(reply.status);
      showBanner(reply.state?.problem ?? reply.text);
    } else {
      showTrouble(reply.state?.problem ? `This daemon does not serve: ${reply.state.problem}.` : "The daemon does not answer.");
    }
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
  }
}

async function ask(address, signal) {
  const request = new AbortController();
  const abort = () => request.abort();
  const timer = setTimeout(abort, GIVE_UP_MS);
  signal.addEventListener("abort", abort);
  try {
    const reply = await fetch(address, { signal: request.signal });
    const text = await reply.text();
    const state = reply.headers.get("Content-Type")?.startsWith("application/json") ? JSON.parse(text) : null;
    return { status: reply.status, text, state, hasCookie: reply.headers.has("Rendezvousd-Login") };
  } catch {
    return {};
  } finally {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
  }
}
