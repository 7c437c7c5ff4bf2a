"""Bindings for replicated and consensus regions.

Modules:
    groups            settings, clock and emulated links of replicated regions
    replica_reader    reads of one replica
    replica           writes through a region's log
    anti_entropy      comparison and repair of replicas
    custom            consensus protocols written in Python
    vector_clock      vector clocks
    locked_updates    detection of updates that a lock does not protect
"""
