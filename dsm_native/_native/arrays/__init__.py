"""Bindings for shared arrays.

Modules:
    array             mappings and blocks
    array_directory   finding, creating and removing arrays
    array_notifier    change notifications through named semaphores
    files             descriptors and addresses for `share` and `zeros`
    pages             copying only the pages that differ
"""
