"""Grants, renews and revokes the leases on which expiring keys, locks and elections depend."""
