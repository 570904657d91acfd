"""The versions that the log has agreed on, and the class that implements each version. Start reading at ``schemas``."""
