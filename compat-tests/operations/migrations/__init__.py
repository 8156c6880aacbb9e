"""The scenarios of compat-tests/migrations, and what they share."""
