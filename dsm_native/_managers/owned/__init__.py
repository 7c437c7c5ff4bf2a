"""The objects of `mp.Manager`, which have the standard meaning and end with their manager.

They extend the objects of `Manager(cluster)`, which belong to a cluster. Processes of different
releases can share those, so their stored form is fixed. These exist only within one program.
"""
