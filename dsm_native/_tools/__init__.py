"""The `dsm` command (`cli`), and the fault injection behind `dsm chaos` (`chaos`).

It may import every other folder and public module, and nothing but `__main__` imports it.
"""
