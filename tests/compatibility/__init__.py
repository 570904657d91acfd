"""The promises of docs/reference/compatibility.md: what each format has written, and the public names."""
