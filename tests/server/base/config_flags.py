"""The flags that every node's configuration needs."""

FLAGS = {"cluster": "dev", "node": "n1", "data_dir": "/d/n1", "members": "n1=127.0.0.1:7501/127.0.0.1:7401"}
