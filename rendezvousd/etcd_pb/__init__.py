"""Generated messages.

etcd_pb2.py  the part of etcd's v3 API that we use
"""
