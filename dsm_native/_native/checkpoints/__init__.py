"""Bindings that save and load checkpoints.

Modules:
    checkpoint        the snapshot point and the scan
    frames            building and verifying frames
    reload            loading saved objects into a cluster
"""
