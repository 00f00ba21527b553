"""The syncer's API. Clients reach it over HTTP, a control WebSocket, or files in a bucket.

    over the network   accept.py ─► authorize.py ─┬─► control_socket.py ─► reception.py
                                                  └─► handlers.py, commits.py
    through a bucket   mailbox.py ────────────────────► reception.py, handlers.py, commits.py
    a merger's tiles   tile_gate.py

`server.py` puts these together. `handlers.py` includes the endpoints of `model_handlers.py`.

However a request arrives, it goes through the same checks (`commands.py`) of its rate limit and its
*pass*, the access credential in an invite.
"""
