"""The key-value store that the daemon serves to workers.

kv.py          one namespace of keys and queues, with its limits
kv_journal.py  the records in which a namespace outlives its daemon
store_loss.py  ends a job whose store has lost its content
"""
