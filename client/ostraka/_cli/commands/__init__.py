"""The commands of `ostraka`, grouped by topic. `app.py` imports each module only when it is needed."""
