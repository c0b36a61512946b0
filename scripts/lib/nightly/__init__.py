"""The long forms of the tests, which `scripts/test nightly` runs within a time budget."""
