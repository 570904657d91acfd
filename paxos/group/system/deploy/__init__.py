"""The versions that the log has agreed on, and the class that serves each of them. Begin with ``schemas``."""
