"""The form of a habit."""

DRIVERS = "loop trainer lightning"
SECOND_SET = 1500  # tests name lower seeds for the faults that their lives have shown
THIRD_SET = 3500
FOURTH_SET = 5000


class Habit:
    """`code` has the text for each slot. The other texts are lists of words.

    share    the part of the programs that get it, if it fits them
    groups   a program has at most one habit of each group
    needs    habits or groups that the program must have
    shuns    those with which the script would be wrong under torchrun too
    since    the first seed that can draw it
    """

    def __init__(self, name, *, share=0.12, drivers=DRIVERS, groups="", needs="", shuns="", since=0, **code):
        self.name = name
        self.share = share
        self.drivers = drivers.split()
        self.groups = groups.split()
        self.needs = needs.split()
        self.shuns = shuns.split()
        self.since = since
        self.code = code
