"""The comparisons with Redis that `benches/versus` runs."""
