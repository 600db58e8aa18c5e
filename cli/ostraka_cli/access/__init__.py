"""The commands for certificates, users, roles and tokens."""
