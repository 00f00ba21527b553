"""The ways into the syncer: HTTP, the control WebSocket, and the mailbox in a bucket.

    over the network   accept.py ─► authorize.py ─┬─► control_socket.py ─► reception.py
                                                  └─► handlers.py, transfers.py
    through a bucket   mailbox.py ────────────────────► reception.py, handlers.py, transfers.py

Both ways check the same passes and limits, and then call the same functions (`commands.py`).
"""
