"""Bindings for strong regions and for the objects that are built on them.

Modules:
    reader            reads and listings
    region            puts, deletes and additions
    transaction       transactions over strong regions
    key_lock          locks on single keys
    mirror            the host's replica of etcd regions
    series            series of Prometheus metrics
    mapping_arguments arguments that all mappings interpret alike
    pending_writes    the items that the generator of a `put_many` has yielded
    prefixes          the rule for key prefixes
"""
