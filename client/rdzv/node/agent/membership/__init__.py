"""The node's side of the protocol. It imports no other folder of the agent, and its rules see only `Member`.

    report → offer a fresh store → take a seat → start the workers → stop them → offer again, or exit

Read these in order:

state.py        Member: all that the protocol knows
contact.py      join and heartbeat: the report, the reply, and a lost daemon
offers.py       a free node offers a fresh bootstrap store
seats.py        it takes its seat in a round
workers.py      the phases of its workers
stopping.py     when they must stop
leaving.py      why a node leaves: signals, requests and timeouts
exits.py        when the launcher exits, and with which code

These keep the workers of two rounds apart while no daemon answers:

lease.py        the arithmetic of the workers' lease, under `--on-daemon-loss=stop`
lease_end.py    stops the workers when that lease ends
signs.py        pauses them without a sign that their round runs, and kills them if it was replaced
signs_state.py  the state of that rule
left_out.py     stops them if the arbiter shows a later round

Further cases:

drains.py       a drain: all workers stop at the same step
services.py     a trainer's workers wait for the job's services
program.py      all members must run the same script
kept_store.py   a job with a store needs a daemon to record its end
"""
