"""The local cluster of `ostraka dev` and `ostraka.testing`: its ports, its files and its processes."""
