"""Plans and launches the processes of a local cluster, for `ostraka dev` and the test kit."""
