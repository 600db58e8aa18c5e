"""The background event loop that runs the calls of all synchronous clients in a process.

    client -> Portal -> LoopLink <-> Registration <-> LoopThread (shared by all clients)

A client submits its calls through its `Portal`, and its link does the work. The loop thread references no portal,
so the portal of a forgotten client can be garbage collected, which closes that client.

A *short* call is one that can start on its caller's thread, over a connection that the loop has lent.

1. Any number of threads can call concurrently. Calls submitted in the same loop iteration share one gRPC message.
2. Every call ends within the asyncio client's deadline. Only a finalizer on the loop thread waits less.
3. If a thread stops waiting, for example on KeyboardInterrupt, its call is cancelled and withdrawn from the node.
4. Calls raise ClientClosed after `close`.
5. A short call starts on its own thread if no other short call is in flight (`_core/calls/direct.py`). An interrupted
   call counts as in flight until the loop has cancelled it, so that a later write cannot overtake it.
6. A fork pauses the loop between two callbacks (`fork_pause.py`). The child starts its own loop with its first call.
7. Under gevent, the callers are greenlets (`_blocking/waiting.py`), and all calls run on the loop. A greenlet could not
   return a borrowed connection while another one computes.
8. This package has no lock for which a thread could wait, because a finalizer or a signal handler can make a call
   between any two instructions. Where threads compete, one operation on a dict decides.
9. A finalizer on the loop thread cannot wait for that loop. It uses a standby client (`standby.py`). A call that needs
   the state of the blocked loop runs after the finalizer (`complete`), or is rejected (`run`).
10. The clients that are still open when the interpreter exits are closed then (`shutdown.py`).
"""
