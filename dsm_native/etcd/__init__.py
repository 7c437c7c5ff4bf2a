"""Regions that are stored in etcd and shared by many machines. See `dsm.open("etcd://...")`."""
