"""Whether the digits in a name can be a time stamp that this process has made."""

from __future__ import annotations

import os
import re
import time

from rdzv.bare import proc_tree

DAY_S = 24 * 3600
EARLY_S = 60  # a shell script around the worker may read the clock before it starts Python
SECONDS_DIGITS = 10  # of a Unix time
TIME_DIGITS = 6  # of a time of day
_FULL_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d")
_DATES = ("%Y%m%d", "%y%m%d", "%d%m%Y", "%m%d%Y", "%d%m%y", "%m%d%y")
_DATES_BEFORE_A_TIME = ("%m%d", "%d%m")


def start_of_stamp(text: str) -> int | None:
    """Return where a date or a time of this process's life begins in some groups of digits. None: they have none.

    The first groups may end a name, as in `resnet50_20270104`. Any other number names data, such as the subject
    `100307` or the month `202401`.
    """
    began, now = life()
    tails = {group.start(): re.sub(r"\D", "", text[group.start() :]) for group in re.finditer(r"\d+", text)}
    for start, digits in tails.items():
        if _has_date(digits, began, now) or _has_unix_time(digits, began, now):
            return start
        if _FULL_DATE.match(digits):
            return None
    return 0 if _has_time_of_day(tails[0], began, now) else None


def life() -> tuple[float, float]:
    """Return the first and the last Unix time at which this process can have read the clock."""
    now = time.time()
    started_s = proc_tree.started(os.getpid()) / os.sysconf("SC_CLK_TCK")
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - started_s
    return now - age_s - EARLY_S, now


def _has_date(digits: str, began: float, now: float) -> bool:
    """A day more on each side covers the time zones."""
    formats = _DATES if len(digits) <= TIME_DIGITS else _DATES + _DATES_BEFORE_A_TIME
    days = [time.gmtime(moment) for moment in range(int(began) - DAY_S, int(now) + 2 * DAY_S, DAY_S)]
    return any(digits.startswith(time.strftime(form, day)) for form in formats for day in days)


def _has_unix_time(digits: str, began: float, now: float) -> bool:
    return began - DAY_S <= int(digits[:SECONDS_DIGITS]) <= now


def _has_time_of_day(digits: str, began: float, now: float) -> bool:
    """The time is local, or in UTC."""
    if len(digits) < TIME_DIGITS:
        return False
    hours, minutes, seconds = (int(digits[-TIME_DIGITS:][at : at + 2]) for at in (0, 2, 4))
    if hours > 23 or minutes > 59 or seconds > 59:
        return False
    of_day = 3600 * hours + 60 * minutes + seconds
    ages = [(now + offset - of_day) % DAY_S for offset in (0, time.localtime(now).tm_gmtoff)]
    return min(ages) <= now - began
