"""The scenarios of compat-tests/drop-in, and what they share."""
