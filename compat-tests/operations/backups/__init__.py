"""The scenarios of compat-tests/backups, and the servers and clients that they use."""
