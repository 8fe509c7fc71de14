"""What to write in place of an option of DeepSpeed's, ColossalAI's or Open MPI's launcher."""

from __future__ import annotations

_ADVICE = {
    "--include -i": "list these hosts in --hosts, or in a host file, where gpus=2,3 after a host picks its GPUs",
    "--exclude -e": "leave these hosts out of --hosts, or of the host file, where gpus=2,3 after a host picks its GPUs",
    "--num-gpus --num-accelerators -N --npernode -npernode": "write --nproc-per-node",
    "--num-nodes --min-elastic-nodes --max-elastic-nodes --elastic-training": "write --nnodes=N, or --nnodes=MIN:MAX",
    "-n -np --np -c --map-by": "write --nproc-per-node for the workers of each host, or slots=N in a host file",
    "--host -host": "write --hosts=node-a,node-b",
    "-H": "write --hostfile=FILE, or --hosts=node-a,node-b",
    "-hostfile --machinefile -machinefile": "write --hostfile",
    "--ssh-port": "set Port for these hosts in ~/.ssh/config",
    "--launcher --launcher-args --no-ssh-check": "leave it out; --hosts uses ssh, with the settings of ~/.ssh/config",
    "--no-ssh": "run rdzvrun on each node, with the same --rdzv-endpoint and without --hostfile",
    "-x --export": "export the variable; the hosts get it, and a secret one with --env=NAME",
    "--extra-launch-args": "write these options of torchrun directly",
    "--bind-to -bind-to --bind-cores-to-rank --bind-core-list": "write --numa-binding",
    "--enable-each-rank-log --output-filename": "write --log-dir=FOLDER --redirects=3",
    "--wdir -wdir": "enter this folder first; the hosts use the same one",
    "--force-multi --no-local-rank --allow-run-as-root --oversubscribe --tag-output --mca -mca": "leave it out",
}
_BY_NAME = {name: advice for names, advice in _ADVICE.items() for name in names.split()}


def advice(token: str) -> str:
    """Return the error for an option of another launcher. Empty: it is none."""
    name = token.partition("=")[0]
    found = _BY_NAME.get(name.replace("_", "-"))
    return f"{name} is an option of another launcher: {found}" if found else ""
