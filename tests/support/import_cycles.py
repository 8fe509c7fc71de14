"""A contract for import-linter: no cycles between modules. Its own contracts leave out imports for type annotations."""

import grimp
from importlinter import Contract, ContractCheck, output


class NoCycles(Contract):
    def check(self, graph, verbose):
        whole = grimp.build_graph(*self.session_options["root_packages"], cache_dir=None)
        cycles = {
            frozenset({module, *others})
            for module in whole.modules
            if (others := whole.find_upstream_modules(module) & whole.find_downstream_modules(module))
        }
        return ContractCheck(kept=not cycles, metadata={"cycles": sorted(map(sorted, cycles))})

    def render_broken_contract(self, check):
        for modules in check.metadata["cycles"]:
            output.print_error(f"These modules import each other: {', '.join(modules)}")
