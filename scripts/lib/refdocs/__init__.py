"""The pages of the reference that scripts/reference takes from constants in the sources."""
