"""The import path through which the compiled handle patches `os._exit`."""

from dsm_native._native.upstream import call_before_immediate_exit as call_before_immediate_exit
