"""The definitions that clients and servers share: addresses, calls, replies and rights."""
