"""The write-ahead log of a node. This package also contains the file functions that the log and the checkpoints use."""
