"""Regions whose objects live in an engine that many machines share; `dsm.open("etcd://…")`."""
