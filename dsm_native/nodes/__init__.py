"""The node processes: how they start, what they have around them, who replaces them."""
