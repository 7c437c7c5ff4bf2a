"""The subcommands of `dsm` (`cli`), and the fault injection behind `dsm chaos` (`chaos`).

It may import every other folder and public module, and only the entry point `cli` imports it.
"""
