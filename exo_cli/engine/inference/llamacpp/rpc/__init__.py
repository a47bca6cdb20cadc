"""One model on several nodes, through llama.cpp's RPC backend.

    rank 0                                             each other rank
    llama-server -TCP-> RpcClient ===== Tunnel =====> RpcServerEngine -Unix-> rpc-server
                                                       TensorCache

The RPC protocol has no authentication, and llama.cpp runs it only over TCP. So `RpcClient` admits only the runner's own
processes, and `system/private_ports.py` moves rpc-server to a Unix socket in a private folder. Where that is
impossible, as on macOS, both ends are open loopback ports, which needs `--trust-local-users`.
"""
