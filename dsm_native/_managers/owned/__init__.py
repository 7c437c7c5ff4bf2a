"""The objects of `mp.Manager`, which have the standard meaning and end with their manager.

They extend the objects of `Manager(cluster)`, which belong to a cluster and serve all of its
programs. These exist only within one program.
"""
