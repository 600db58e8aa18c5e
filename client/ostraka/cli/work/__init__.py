"""The parts of `ostraka queue work`. `recipes/queue/WORKER.md` has its rules."""
