"""The local cluster of `ostraka dev`: its ports and files, and the supervision of its nodes."""
