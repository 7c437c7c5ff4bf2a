"""Bindings for shared arrays.

Modules:
    array             mappings and blocks
    array_directory   finding, creating and removing arrays
    array_notifier    change notifications through named semaphores
    pages             copying only the pages that differ
"""
