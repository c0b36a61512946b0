"""The long-running tests, which `scripts/test nightly` runs within a time budget."""
