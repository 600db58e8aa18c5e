from ostraka._shared.etcd_prefix import *  # noqa: F403
