"""The messages of the protocol. `make proto` generates the first two modules.

rendezvous_pb2.py  those of nodes and operators
store_pb2.py       those of the store
values.py          converts the values of common/ to and from them
accounts.py        the replies that the account of an ended job gives
"""
