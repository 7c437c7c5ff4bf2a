"""Sends functions, classes and the globals of a script to the processes that run tasks."""
