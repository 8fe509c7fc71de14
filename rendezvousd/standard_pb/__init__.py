"""Generated messages of gRPC's standard services.

health_pb2.py      grpc.health.v1
reflection_pb2.py  server reflection
"""
