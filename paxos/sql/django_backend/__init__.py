"""The parts for Django."""
