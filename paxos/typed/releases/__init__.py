"""The schemas of a kind across releases: which schema may follow which, and which one leads."""
