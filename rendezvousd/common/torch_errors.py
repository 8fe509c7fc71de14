"""Regular expressions for the lines that torch prints when a collective times out.

Workers and launchers use them to recognise secondary failures, and the daemon to name the timeout in a root cause.
"""

NCCL_TIMEOUT = r"Watchdog caught collective operation timeout"
# The backend of torch 2.15 and newer.
NCCL2_TIMEOUT = (
    r"\[TC\].* (?:Operation timed out after|Aborting process on rank \d+ due to timeout)"
    r"|NCCL operation timed out|Work timed out during finalize"
)
NCCL2_PEER_FAILED = r"nccl hit async error"  # a peer has timed out first, and has closed its connections
GLOO_TIMEOUT = r"Timed out waiting \d+ms for (?:recv|send) operation"
# The kernel's texts for a connection whose packets do not arrive.
NO_CONNECTION = r"Connection timed out|No route to host|Network is unreachable"
# Exceptions that the GPU or the network of one host can cause at any line of a script.
OF_A_HOST = (
    r"CUDA|NCCL|nccl|cuDNN|CUDNN|CUBLAS|HIP error|RCCL|\bECC\b|AcceleratorError|OutOfMemoryError|[Gg]loo|"
    r"Dist(?:Backend|Network|Store)Error|Connection\w*Error|TimeoutError|gaierror|"
    r"Connection (?:timed out|reset|refused)|No route to host|Network is unreachable"
)
STORE_TIMEOUT = r"wait timeout after"
