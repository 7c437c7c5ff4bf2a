"""What happened to a cluster: failures, damage and losses; and causing them on purpose."""
