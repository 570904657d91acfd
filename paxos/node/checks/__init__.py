"""The node's part of the checks: when its groups compare their checksums, and the checksums that outlast a restart."""
