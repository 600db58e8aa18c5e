"""The parts that commands share: the session, parameters, input formats, output and child processes."""
