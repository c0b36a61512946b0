"""The pages of the reference that scripts/reference takes from the sources."""
