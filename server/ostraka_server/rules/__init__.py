"""The decisions of consensus, the state machine and placement, without I/O."""
