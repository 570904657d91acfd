"""The classes of a kind across releases: which class may follow which, and which one leads."""
