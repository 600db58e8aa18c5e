"""The verdict on a cluster's health, which the command line and the status page share."""
