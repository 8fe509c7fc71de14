"""Print the decisions of simulated clusters, with our sentences as they are or scrambled.

    python -m tests.sim.world.scrambled {plain,scrambled} SEED...

Each piece of a sentence in the source gets its own substitution of letters when its module is imported. So code that
compares a text with its own copy of our wording no longer finds it, and decides otherwise.
"""

import ast
import importlib.machinery
import random
import re
import string
import sys
import warnings

OURS = ("rendezvousd.", "rdzv.node.")
# These modules have the sentences of others, or of stored data, which they must recognise.
FOREIGN = ("earlier_causes", "torch_errors", "etcd_errors", "_pb2")
# Placeholders and the syntax of patterns stay. Only the last group is scrambled.
_KEPT = re.compile(r"%[-\d.]*[a-z]|\{[^}]*\}|\\.|\[[^]]*\]|\(\?[\w<]+|([a-z]+)")


class Scrambler(ast.NodeTransformer):
    def __init__(self, module):
        self._module = module

    def visit_Constant(self, node):
        if not isinstance(node.value, str) or " " not in node.value:
            return node
        chance = random.Random(f"{self._module}:{node.lineno}:{node.col_offset}")
        table = str.maketrans(string.ascii_lowercase, "".join(chance.sample(string.ascii_lowercase, 26)))
        node.value = _KEPT.sub(lambda it: it[1].translate(table) if it[1] else it[0], node.value)
        return node

    def visit_ClassDef(self, node):
        """The values of an enum are names, also if they have two words."""
        return node if any("Enum" in ast.unparse(base) for base in node.bases) else self.generic_visit(node)

    def visit_AnnAssign(self, node):
        return node if "TypeAlias" in ast.unparse(node.annotation) else self.generic_visit(node)


def scramble():
    """Call this before the first import of our packages. It writes no bytecode."""
    stock = importlib.machinery.SourceFileLoader.get_code

    def get_code(loader, name):
        if not name.startswith(OURS) or name.endswith(FOREIGN):
            return stock(loader, name)
        return compile(Scrambler(name).visit(ast.parse(loader.get_source(name))), loader.path, "exec")

    importlib.machinery.SourceFileLoader.get_code = get_code


def print_decisions(seeds):
    from rdzv.node.agent import step as agents
    from rendezvousd.common import notices
    from rendezvousd.engine.history import History
    from tests.sim.world.cluster import run
    from tests.sim.world.machines import World

    step, add, find = agents.step, History._add, notices.find

    def step_and_print(agent, fact, now):
        agent, orders = step(agent, fact, now)
        for order in orders:
            print(
                f"{now:.4f}",
                agent.config.node_name,
                type(fact).__name__,
                type(order).__name__,
                getattr(order, "code", ""),
            )
        return agent, orders

    def add_and_print(history, job, of_job, event, unix_s):
        print(
            job.run_id,
            event.kind,
            event.round,
            event.node,
            event.cause,
            event.restarts_used,
            event.outcome,
            event.alert,
        )
        add(history, job, of_job, event, unix_s)

    def find_and_print(*arguments):
        seen, events = find(*arguments)
        for event in events:
            print("message", event.kind, event.alert, event.hosts)
        return seen, events

    agents.step, History._add, notices.find = step_and_print, add_and_print, find_and_print
    World.fail = lambda *_: None  # the checker reads our sentences
    for seed in seeds:
        print("seed", seed)
        report = run(seed)
        print("first sentence:", next((line for line in report.history if " valid " in line), ""), file=sys.stderr)


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    if sys.argv[1] == "scrambled":
        scramble()
    print_decisions(map(int, sys.argv[2:]))
