"""What a user writes: state machines and their commands."""
