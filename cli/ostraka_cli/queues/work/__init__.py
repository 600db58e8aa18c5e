"""The parts of `ostraka queue work`. `_aio/queue/WORKER.md` has its rules."""
