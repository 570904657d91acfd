"""Work that takes time: futures, timers, background threads and callbacks."""
