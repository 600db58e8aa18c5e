"""Multi-version concurrency control (MVCC): stores versions of each key, and reads current and past revisions."""
