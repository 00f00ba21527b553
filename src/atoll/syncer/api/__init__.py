"""The syncer's API. Clients reach it over HTTP, a control WebSocket, or files in a bucket.

    over the network   accept.py ─► authorize.py ─┬─► control_socket.py ─► reception.py
                                                  └─► handlers.py, commits.py
    through a bucket   mailbox.py ────────────────────► reception.py, handlers.py, commits.py
    a merger's tiles   tile_gate.py

`handlers.py` includes the endpoints of `model_handlers.py`.

All routes check the same *passes* (the access credentials in invites) and limits (`commands.py`).
The first two then call the same functions.
"""
