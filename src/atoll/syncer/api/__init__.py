"""The syncer's API. Clients reach it over HTTP, a control WebSocket, or files in a bucket.

    over the network   accept.py ─► authorize.py ─┬─► control_socket.py ─► reception.py
                                                  └─► handlers.py, transfers.py
    through a bucket   mailbox.py ────────────────────► reception.py, handlers.py, transfers.py

Both routes check the same *passes* (the access credentials in invites) and limits, and then call
the same functions (`commands.py`).
"""
