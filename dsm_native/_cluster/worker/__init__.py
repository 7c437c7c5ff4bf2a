"""What runs inside a worker's process: the tasks of a node, and the exit of every worker."""
